//! Keeps the product's statements plain, and one way for each job.

use super::{Source, line_of, none, sources};

/// The one place that replaces files, and the one that runs a shell.
const FILES: &str = "crates/node/src/util/files";
/// Only tests compile this file, which writes their samples.
const GOLDEN: &str = "crates/proto/src/wire/golden.rs";
/// Deletes empty files below `/proc/PID/root`, a link that belongs to the user of nginx's workers.
const NGINX_MARKS: &str = "src/bin/phalanx/agent/balancers/template/nginx_mark.rs";
const SHELL: &str = "src/bin/phalanx/shell.rs";
/// The table of the built-in types of records.
const TYPES: &str = "crates/proto/src/types/built_in.rs";
const REPLACING: [&str; 5] = [
    "fs::rename",
    " rename,",
    "renameat",
    "hard_link",
    ".persist(",
];
/// Calls that would follow another user's link.
const WRITING: [&str; 8] = [
    "fs::write",
    "fs::copy",
    "fs::create_dir",
    "fs::remove_",
    "fs::set_permissions",
    "File::create",
    "DirBuilder",
    ".create_new(",
];
const SHELLS: [&str; 6] = ["sh", "ash", "bash", "dash", "ksh", "zsh"];

#[test]
fn the_product_assigns_to_no_tuple_and_has_one_way_for_each_job() {
    let is_product = |source: &&Source| {
        !["crates/sim/", "/testing/"]
            .iter()
            .any(|tools| source.path.contains(tools))
    };
    none(
        &sources()
            .iter()
            .filter(is_product)
            .flat_map(faults)
            .collect::<Vec<_>>(),
    );
}

/// A `TestCluster` replays whole nodes, and tokio's choice among ready branches has no seed.
#[test]
fn nodes_and_their_tables_leave_no_choice_to_select() {
    let mut found = Vec::new();
    for source in sources() {
        if !matches!(
            source.part(),
            Some("cluster" | "driver" | "jobs" | "lease" | "lb" | "map" | "net")
        ) {
            continue;
        }
        for (offset, opening) in source.product.match_indices("select! {") {
            let branches = source.product[offset + opening.len()..].trim_start();
            if !branches.starts_with("biased;") {
                let line = line_of(&source.product, offset);
                found.push(format!(
                    "{}:{line}: add `biased;`, or use util::task::race",
                    source.path
                ));
            }
        }
    }
    none(&found);
}

/// Our types' names begin with `lb-`. One that is spelt outside the table has not said who may
/// write it.
#[test]
fn only_their_table_names_our_types_of_records() {
    assert!(
        names_a_type(r#"StateType::shared("lb-new-type")"#) && !names_a_type(r#"("lb-1", "lb-")"#)
    );
    let mut found = Vec::new();
    for source in sources()
        .iter()
        .filter(|it| it.path != TYPES && !it.path.starts_with("crates/sim/"))
    {
        for ((number, raw), code) in (1..).zip(source.raw.lines()).zip(source.product.lines()) {
            if !code.trim().is_empty() && names_a_type(raw) {
                found.push(format!(
                    "{}:{number}: take the type from {TYPES}",
                    source.path
                ));
            }
        }
    }
    none(&found);
}

fn names_a_type(line: &str) -> bool {
    let is_word =
        |rest: &str| !rest.is_empty() && rest.chars().all(|c| c.is_ascii_lowercase() || c == '-');
    line.split('"')
        .skip(1)
        .step_by(2)
        .any(|text| text.strip_prefix("lb-").is_some_and(is_word))
}

fn faults(source: &Source) -> Vec<String> {
    let code = &source.product;
    let mut found = Vec::new();
    for at in tuple_assignments(code) {
        found.push((
            line_of(code, at),
            "assign each part in a statement of its own",
        ));
    }
    if !source.path.starts_with(FILES) && ![GOLDEN, NGINX_MARKS].contains(&source.path.as_str()) {
        for (at, _) in REPLACING.iter().flat_map(|word| code.match_indices(word)) {
            found.push((
                line_of(code, at),
                "util::files replaces files, and keeps their rights",
            ));
        }
        for (at, _) in WRITING.iter().flat_map(|word| code.match_indices(word)) {
            found.push((
                line_of(code, at),
                "util::files writes files, and follows no link of another user",
            ));
        }
    }
    if source.path != SHELL {
        for ((number, raw), code) in (1..).zip(source.raw.lines()).zip(code.lines()) {
            if !code.trim().is_empty()
                && names_a_shell(raw)
                && source.product.contains("Command::new")
            {
                found.push((
                    number,
                    "shell.rs runs commands, with a time limit and in a process group",
                ));
            }
        }
    }
    found
        .into_iter()
        .map(|(line, why)| format!("{}:{line}: {why}", source.path))
        .collect()
}

/// Whether a line has a string that is the name or the path of a shell, or the option that gives
/// one its command.
fn names_a_shell(line: &str) -> bool {
    let mut strings = line.split('"').skip(1).step_by(2);
    strings.any(|text| text == "-c" || SHELLS.contains(&text.rsplit('/').next().unwrap()))
}

/// The offsets of the tuples that are assigned to, other than in a swap.
fn tuple_assignments(code: &str) -> Vec<usize> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices('(') {
        // After a word, it is a call or a pattern of `let`.
        let before = code[..at].trim_end();
        if !before.ends_with([';', '{', '}', '|', '(']) && !before.ends_with("=>") {
            continue;
        }
        let (places, rest) = parts(&code[at..]);
        let Some(value) = rest.trim_start().strip_prefix('=') else {
            continue;
        };
        let is_arm_of_select = value
            .lines()
            .next()
            .is_some_and(|line| line.contains(" => "));
        let is_assignment = !value.starts_with(['=', '>']) && !is_arm_of_select;
        if is_assignment && places.len() > 1 && !is_swap(places, value.trim_start()) {
            found.push(at);
        }
    }
    found
}

fn is_swap(mut places: Vec<&str>, value: &str) -> bool {
    if !value.starts_with('(') {
        return false;
    }
    let (mut values, _) = parts(value);
    places.sort_unstable();
    values.sort_unstable();
    places == values
}

/// The parts of the tuple at the start of a text, and the text after it.
fn parts(text: &str) -> (Vec<&str>, &str) {
    let mut parts = Vec::new();
    let mut depth = 0;
    let mut start = 1;
    for (at, c) in text.char_indices() {
        match c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
        if depth == 0 || (depth, c) == (1, ',') {
            parts.push(text[start..at].trim());
            start = at + 1;
        }
        if depth == 0 {
            break;
        }
    }
    parts.retain(|part| !part.is_empty());
    (parts, &text[start..])
}

#[test]
fn each_habit_is_found_and_nothing_else() {
    let count = |path, raw: &str| faults(&Source::new(path, &format!("fn f() {{ {raw} }}"))).len();
    for raw in [
        "(self.a, self.b) = (1, f(2, 3));",
        "(a, b) = Default::default();",
        "note(|it| (it.a, it.b) = (1, 2));",
        "match x { _ => (a, b) = (1, 2), }",
        "std::fs::rename(a, b);",
        r#"Command::new("/bin/bash").arg(line);"#,
        r#"Command::new(program).args(["-c", line]);"#,
    ] {
        assert_eq!(count("crates/node/src/net/x.rs", raw), 1, "{raw}");
    }
    for raw in [
        "(self.a, self.b) = (self.b, self.a);",
        "let (a, b) = f(); if let (1, b) = (a, b) {}",
        "match x { (a, b) => {} } (a, b) == c",
        "select! { (a, b) = next() => {} }",
        r#"files::rename(a, b); Command::new("getent");"#,
    ] {
        assert_eq!(count("crates/node/src/net/x.rs", raw), 0, "{raw}");
    }
    assert_eq!(
        count(FILES, "fs::rename(a, b);") + count(SHELL, r#"Command::new("sh");"#),
        0
    );
}
