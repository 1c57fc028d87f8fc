//! Measures how easy the source is to enter, and keeps each measure within its limit.
//!
//! `cargo test --test tidy structure -- --nocapture` prints the table. To measure another checkout,
//! run the test binary with `CARGO_MANIFEST_DIR` set to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use super::{Source, below_src, none, paths_from, sources};

/// Openings that refer back to other text, or stand in for a noun.
const BACK_REFERENCES: [&str; 11] = [
    "What", "Who", "Whom", "Whose", "Whoever", "Whatever", "The same", "Of", "Those", "And", "But",
];

/// The core's rooms from the top, each with its fields of `Protocol`. Calls go down this list.
const ROOMS: [(&str, &[&str]); 5] = [
    ("push_pull", &["sync", "bootstrap"]),
    ("dissemination", &["disseminator", "gossip", "confirms"]),
    (
        "records",
        &["retirement", "signatures", "renewal", "guard", "restored"],
    ),
    ("membership", &["swim"]),
    ("store", &[]),
];

type Measure = fn(&[&Source]) -> Vec<String>;

const MEASURES: [(&str, Measure, usize); 7] = [
    ("import circles", import_circles, 0),
    (
        "entries in `crates/node/src`",
        |sources| entries("crates/node/src/", sources),
        24,
    ),
    (
        "entries in `crates/proto/src/proto`",
        |sources| entries("crates/proto/src/proto/", sources),
        28,
    ),
    (
        "direct calls upwards among the core's rooms",
        upward_calls,
        0,
    ),
    ("hooks", hooks, 10),
    (
        "visible type names that are defined twice",
        duplicate_types,
        0,
    ),
    (
        "doc comments that begin with a back-reference",
        back_references,
        0,
    ),
];

#[test]
fn each_measure_is_within_its_limit() {
    let sources: Vec<_> = sources()
        .iter()
        .filter(|source| source.part().is_some())
        .collect();
    let mut faults = Vec::new();
    println!("| in the crates | count | limit |\n|---|---|---|");
    for (name, measure, limit) in MEASURES {
        let found = measure(&sources);
        println!("| {name} | {} | {limit} |", found.len());
        if found.len() > limit {
            faults.push(format!(
                "more than {limit} {name}:\n  {}",
                found.join("\n  ")
            ));
        }
    }
    none(&faults);
}

/// Groups of files that import one another, directly or through others.
fn import_circles(sources: &[&Source]) -> Vec<String> {
    let product = || {
        sources
            .iter()
            .filter(|source| !source.path.contains("/tests/"))
    };
    let modules: BTreeSet<_> = product().map(|source| module_of(source)).collect();
    // The roots that offer names of their parts, each with the paths of those names.
    let roots = [
        ("crates/node/src", "crates/node/src/lib.rs"),
        ("crates/proto/src", "crates/proto/src/lib.rs"),
        ("crates/proto/src/proto", "crates/proto/src/proto/mod.rs"),
        ("crates/proto/src/wire", "crates/proto/src/wire/mod.rs"),
    ];
    let mut exports = BTreeMap::new();
    for (root, file) in roots {
        let paths = sources
            .iter()
            .filter(|source| source.path == file)
            .flat_map(|it| paths_from(&it.code, "self::"));
        for (_, path) in paths.filter(|(_, path)| path.len() > 1) {
            exports.insert(
                format!("{root}/{}", path[path.len() - 1]),
                format!("{root}/{}", path.join("/")),
            );
        }
    }
    let imports: BTreeMap<_, _> = product()
        .map(|source| (module_of(source), imports_of(source, &modules, &exports)))
        .collect();
    let reach: BTreeMap<_, _> = modules
        .iter()
        .map(|module| (*module, reachable(module, &imports)))
        .collect();
    let circle_of = |module| {
        let members: Vec<_> = reach[module]
            .iter()
            .copied()
            .filter(|other| reach[other].contains(module))
            .collect();
        members.join(", ")
    };
    let circles: BTreeSet<_> = modules
        .iter()
        .map(circle_of)
        .filter(|circle| !circle.is_empty())
        .collect();
    // Errors name nodes, and the constructor of a node id returns an error. Both are public, so
    // neither can yield.
    circles
        .into_iter()
        .filter(|circle| circle != "crates/proto/src/types/error, crates/proto/src/types/node")
        .collect()
}

/// `src/net` for `src/net.rs` and `src/net/mod.rs`.
fn module_of(source: &Source) -> &str {
    let endings = ["/mod.rs", "/lib.rs", "/main.rs", ".rs"];
    endings
        .iter()
        .find_map(|ending| source.path.strip_suffix(ending))
        .unwrap()
}

/// The modules that a file names, also through the `exports` of a root. Its ancestors do not count:
/// a file is a part of them.
fn imports_of<'a>(
    source: &Source,
    modules: &BTreeSet<&'a str>,
    exports: &BTreeMap<String, String>,
) -> BTreeSet<&'a str> {
    let own = module_of(source);
    let root = if own.starts_with("src/bin/") {
        "src/bin/phalanx"
    } else {
        let inner = below_src(&source.path).unwrap();
        source
            .path
            .strip_suffix(inner)
            .unwrap()
            .trim_end_matches('/')
    };
    let parent = own.rsplit_once('/').map_or(own, |(parent, _)| parent);
    let mut imports = BTreeSet::new();
    for (keyword, base) in [("crate::", root), ("super::", parent), ("self::", own)] {
        for (_, path) in paths_from(&source.product, keyword) {
            let prefixes = |path: &[String]| {
                (1..=path.len())
                    .rev()
                    .map(|len| format!("{base}/{}", path[..len].join("/")))
                    .collect::<Vec<_>>()
            };
            let mut prefixes = prefixes(&path);
            if let Some(exported) = prefixes
                .iter()
                .filter(|prefix| !modules.contains(prefix.as_str()))
                .find_map(|prefix| exports.get(prefix))
            {
                prefixes = Path::new(exported)
                    .ancestors()
                    .map(|path| path.display().to_string())
                    .collect();
            }
            imports.extend(
                prefixes
                    .iter()
                    .find_map(|prefix| modules.get(prefix.as_str()).copied()),
            );
        }
    }
    imports.retain(|module| !format!("{own}/").starts_with(&format!("{module}/")));
    imports
}

fn reachable<'a>(
    start: &'a str,
    imports: &BTreeMap<&'a str, BTreeSet<&'a str>>,
) -> BTreeSet<&'a str> {
    let (mut reached, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(module) = pending.pop() {
        pending.extend(
            imports[module]
                .iter()
                .copied()
                .filter(|next| reached.insert(*next)),
        );
    }
    reached
}

fn entries(folder: &str, sources: &[&Source]) -> Vec<String> {
    let entries: BTreeSet<_> = sources
        .iter()
        .filter_map(|source| source.path.strip_prefix(folder)?.split('/').next())
        .collect();
    entries.into_iter().map(Into::into).collect()
}

/// The lines within each block that begins with the line `head`.
fn lines_in<'a>(head: &str, source: &'a Source) -> Vec<&'a str> {
    let blocks = source.product.split(head).skip(1);
    blocks
        .flat_map(|block| block.lines().take_while(|line| *line != "}"))
        .collect()
}

/// The names of a file's methods of `Protocol`, without those that only tests have.
fn methods(source: &Source) -> Vec<String> {
    if source.path.contains("/testing/") {
        return Vec::new();
    }

    lines_in("impl Protocol {\n", source)
        .into_iter()
        .filter(|line| !line.starts_with("     "))
        .filter_map(|line| line.split_once("fn ")?.1.split(['(', '<']).next())
        .map(Into::into)
        .collect()
}

fn hooks(sources: &[&Source]) -> Vec<String> {
    sources
        .iter()
        .filter(|source| source.path == "crates/proto/src/proto/hooks.rs")
        .flat_map(|it| methods(it))
        .collect()
}

/// Places where a room names a method or a field of `Protocol` that belongs to a room above it.
fn upward_calls(sources: &[&Source]) -> Vec<String> {
    let (mut above, mut found) = (BTreeSet::<String>::new(), Vec::new());
    for (room, fields) in ROOMS {
        let folder = format!("crates/proto/src/proto/{room}/");
        let files = || {
            sources
                .iter()
                .filter(|source| source.path.starts_with(&folder))
        };
        for source in files() {
            let code: String = lines_in("impl Protocol {\n", source)
                .concat()
                .split_whitespace()
                .collect();
            let uses = ["self.", "core."]
                .into_iter()
                .flat_map(|receiver| code.split(receiver).skip(1));
            let names = uses.filter_map(|rest| {
                rest.split(|c: char| !c.is_alphanumeric() && c != '_')
                    .next()
            });
            found.extend(
                names
                    .filter(|name| above.contains(*name))
                    .map(|name| format!("{}: {name}", source.path)),
            );
        }
        above.extend(
            files()
                .flat_map(|source| methods(source))
                .chain(fields.iter().map(|field| (*field).into())),
        );
    }
    found
}

fn duplicate_types(sources: &[&Source]) -> Vec<String> {
    let mut homes = BTreeMap::<_, BTreeSet<_>>::new();
    for source in sources {
        for name in source.code.lines().filter_map(visible_type) {
            homes.entry(name).or_default().insert(&source.path);
        }
    }
    homes
        .iter()
        .filter(|(_, files)| files.len() > 1)
        .map(|(name, files)| format!("{name}: {files:?}"))
        .collect()
}

/// The name of the type that a line defines, if other files can see it.
fn visible_type(line: &str) -> Option<&str> {
    let rest = line.trim_start().strip_prefix("pub")?;
    let rest = if rest.starts_with('(') {
        rest.split_once(')')?.1
    } else {
        rest
    };
    let rest = [" struct ", " enum ", " trait ", " type "]
        .iter()
        .find_map(|kind| rest.strip_prefix(kind))?;
    let name = rest.split(|c: char| !c.is_alphanumeric()).next()?;
    // A macro leaves the name to its caller.
    (!name.is_empty()).then_some(name)
}

fn back_references(sources: &[&Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources {
        let mut is_continued = false;
        for (number, line) in (1..).zip(source.raw.lines().map(str::trim_start)) {
            let text = line
                .strip_prefix("///")
                .or_else(|| line.strip_prefix("//!"));
            if !is_continued && text.is_some_and(begins_with_back_reference) {
                found.push(format!("{}:{number}: {line}", source.path));
            }
            is_continued = text.is_some();
        }
    }
    found
}

fn begins_with_back_reference(text: &str) -> bool {
    let mut rests = BACK_REFERENCES
        .iter()
        .filter_map(|opening| text.trim_start().strip_prefix(opening));
    rests.any(|rest| !rest.starts_with(char::is_alphanumeric))
}

#[test]
fn each_measure_counts_its_cases_and_no_others() {
    let sources = [
        (
            "crates/proto/src/proto/mod.rs",
            "use self::a::A;\nstruct Protocol {\n    /// A part: the first.\n    a: A,\n}",
        ),
        (
            "crates/proto/src/proto/a.rs",
            "use super::{Protocol, b::c};\n/// The same, again.\npub(super) struct A;\nstruct B;",
        ),
        (
            "crates/proto/src/proto/b/c.rs",
            "use crate::proto::a;\n/// Offers.\n/// What else.\npub enum A {}\npub struct B;",
        ),
    ]
    .map(|(path, raw)| Source::new(path, raw));
    let sources = sources.each_ref();
    assert_eq!(
        import_circles(&sources),
        ["crates/proto/src/proto/a, crates/proto/src/proto/b/c"]
    );
    assert_eq!(
        entries("crates/proto/src/proto/", &sources),
        ["a.rs", "b", "mod.rs"]
    );
    assert_eq!(
        duplicate_types(&sources),
        [r#"A: {"crates/proto/src/proto/a.rs", "crates/proto/src/proto/b/c.rs"}"#]
    );
    assert_eq!(
        back_references(&sources),
        ["crates/proto/src/proto/a.rs:2: /// The same, again."]
    );
}

#[test]
fn the_measures_of_the_core_count_their_cases_and_no_others() {
    let file = |path: &str, methods: &str| {
        Source::new(
            &format!("crates/proto/src/proto/{path}.rs"),
            &format!("impl Protocol {{\n{methods}\n}}\nfn free() {{}}"),
        )
    };
    let sources = [
        file(
            "push_pull/a",
            "    fn high(&self) { self.low(); self.sync.x(); }",
        ),
        file(
            "records/a",
            "    pub(super) fn low<T>(&self) { self\n.high(); self.gossip.x(); self.hook(); }",
        ),
        file(
            "hooks",
            "    fn hook(&self) { self.high(); }\n    #[cfg(test)]\n    fn tested() {}",
        ),
    ];
    let sources = sources.each_ref();
    assert_eq!(
        upward_calls(&sources),
        [
            "crates/proto/src/proto/records/a.rs: high",
            "crates/proto/src/proto/records/a.rs: gossip"
        ]
    );
    assert_eq!(hooks(&sources), ["hook"]);
}

#[test]
fn a_circle_through_an_exported_name_is_found() {
    let sources = [
        ("crates/node/src/lib.rs", "pub use self::a::A;"),
        ("crates/node/src/a.rs", "use crate::b;"),
        ("crates/node/src/b.rs", "use crate::A;"),
    ]
    .map(|(path, raw)| Source::new(path, raw));
    assert_eq!(
        import_circles(&sources.each_ref()),
        ["crates/node/src/a, crates/node/src/b"]
    );
}
