//! Checks the items that `src/lib.rs` exports. The compiler's lints cannot tell them from the items
//! that one internal crate offers to the next.
//!
//! Programs can name every field of an exhaustive struct or variant, so its shape can never change.
//! `frozen.txt` lists those shapes; everything else must be `#[non_exhaustive]`.

use std::collections::BTreeSet;

use super::{CRATES, Source, line_of, none, paths_from, sources};

#[test]
fn frozen_types_keep_their_fields_and_all_others_can_grow() {
    let public = public_names();
    let shapes = internal_sources().flat_map(exhaustive_shapes);
    let found: BTreeSet<_> = shapes
        .filter(|shape| public.contains(name(shape)))
        .collect();
    let frozen: BTreeSet<_> = include_str!("frozen.txt")
        .lines()
        .map(String::from)
        .collect();
    let changed = frozen
        .difference(&found)
        .map(|shape| format!("programs rely on this shape: {shape}"));
    let new = found
        .difference(&frozen)
        .map(|shape| format!("needs #[non_exhaustive]: {shape}"));
    none(&changed.chain(new).collect::<Vec<_>>());
}

#[test]
fn every_public_item_is_documented_with_its_errors() {
    let public = public_names();
    let faults = internal_sources().flat_map(|source| undocumented(source, &public));
    none(&faults.collect::<Vec<_>>());
}

/// Users can call a hidden method or field all the same. They cannot name a trait that `phalanx`
/// does not export, nor the internal type in an `impl` of a trait.
#[test]
fn only_traits_and_their_impls_are_hidden() {
    let sample = "#[doc(hidden)]\npub trait A {}\n#[doc(hidden)]\npub fn b() {}";
    assert_eq!(lines_of_hidden_items(sample), [3]);

    let mut faults = Vec::new();
    for source in sources() {
        for line in lines_of_hidden_items(&source.product) {
            faults.push(format!("{}:{line}: share it in internals.rs", source.path));
        }
    }
    none(&faults);
}

/// The lines that hide anything but a trait or its `impl`.
fn lines_of_hidden_items(code: &str) -> Vec<usize> {
    let mut lines = Vec::new();
    for (at, mark) in code.match_indices("#[doc(hidden)]") {
        let item = code[at + mark.len()..].trim_start();
        let head = item.lines().next().unwrap();
        if !head.starts_with("pub trait ") && !head.contains(" for ") {
            lines.push(line_of(code, at));
        }
    }
    lines
}

fn public_names() -> BTreeSet<String> {
    let lib = sources().iter().find(|source| source.path == "src/lib.rs");
    let code = &lib.unwrap().code;
    let paths = CRATES.iter().flat_map(|start| paths_from(code, start));
    paths.filter_map(|(_, mut path)| path.pop()).collect()
}

fn internal_sources() -> impl Iterator<Item = &'static Source> {
    let in_crates = sources()
        .iter()
        .filter(|source| source.path.starts_with("crates/"));
    in_crates.filter(|source| !source.path.starts_with("crates/sim/"))
}

/// The public items, fields, variants and methods of a file that lack documentation, or the section
/// on their errors.
fn undocumented(source: &Source, public: &BTreeSet<String>) -> Vec<String> {
    let raw: Vec<_> = source.raw.lines().collect();
    let code: Vec<_> = source.product.lines().collect();
    let mut faults = Vec::new();
    let mut public_block = None;

    for (index, line) in code.iter().enumerate() {
        if *line == "}" {
            public_block = None;
        }

        let is_public = if line.starts_with(char::is_alphabetic) && *line != "where" {
            public_block = block_name(line)
                .filter(|name| public.contains(*name))
                .and(Some(*line));
            public_block.is_some() && line.starts_with("pub ")
        } else {
            public_block.is_some_and(|head| is_public_member(head, line))
        };
        if !is_public {
            continue;
        }

        let docs = docs_above(&raw[..=index]);
        let signature = code[index..].concat();
        let signature = signature.split(['{', ';']).next().unwrap();
        let can_fail = line.contains("fn ") && signature.contains(") -> Result<");
        if docs.is_empty() || can_fail && !docs.contains("# Errors") {
            faults.push(format!(
                "{}:{}: document it, with its errors",
                source.path,
                index + 1
            ));
        }
    }
    faults
}

/// The name that a `pub` item defines, or the type of an inherent `impl`.
fn block_name(line: &str) -> Option<&str> {
    let is_inherent = line.starts_with("impl") && !line.contains(" for ");
    if !is_inherent && !line.starts_with("pub ") {
        return None;
    }

    let keywords = [
        "pub", "async", "const", "fn", "struct", "enum", "trait", "type", "impl",
    ];
    let rest = match line.strip_prefix("impl<") {
        Some(generic) => generic.split_once("> ")?.1,
        None => line,
    };
    rest.split(' ')
        .find(|word| !keywords.contains(word))
        .map(name)
}

fn is_public_member(head: &str, line: &str) -> bool {
    let Some(member) = line.strip_prefix("    ") else {
        return false;
    };

    let is_variant = head.starts_with("pub enum") && member.starts_with(char::is_uppercase);
    let is_required = head.starts_with("pub trait") && member.starts_with("fn ");
    member.starts_with("pub ") || is_variant || is_required
}

/// The doc comment of the item that begins in the last of these lines.
fn docs_above(lines: &[&str]) -> String {
    let (item, above) = lines.split_last().unwrap();
    let indent = &item[..item.len() - item.trim_start().len()];
    let is_comment_or_attribute = |line: &&&str| {
        let rest = line.strip_prefix(indent);
        rest.is_some_and(|rest| rest.starts_with(['/', '#', ' ']) || rest == ")]")
    };

    let head = above.iter().rev().take_while(is_comment_or_attribute);
    head.filter_map(|line| line.trim_start().strip_prefix("///"))
        .collect()
}

/// The public structs, enums and variants with fields that programs can match without a wildcard.
fn exhaustive_shapes(source: &Source) -> Vec<String> {
    let (code, mut shapes) = (&source.product, Vec::new());
    for (at, keyword) in code
        .match_indices("pub struct ")
        .chain(code.match_indices("pub enum "))
    {
        let attributes = code[..at].rsplit(['}', ';']).next().unwrap();
        let item = &code[at + keyword.len()..];
        if item.starts_with('$') {
            continue; // the macro's caller has the definition
        }
        let (members, is_enum) = (members(item), keyword.contains("enum"));
        let are_public = is_enum || members.iter().all(|field| bare(field).starts_with("pub "));
        if are_public && !attributes.contains("#[non_exhaustive]") {
            shapes.push(shape(item));
        }
        let variants = members
            .into_iter()
            .filter(|variant| is_enum && !variant.contains("#[non_exhaustive]"));
        let with_fields = variants
            .map(bare)
            .filter(|variant| variant.contains(['{', '(']));
        shapes.extend(with_fields.map(|variant| format!("{}::{}", name(item), shape(variant))));
    }
    shapes
}

fn shape(item: &str) -> String {
    format!(
        "{}({})",
        name(item),
        members(item)
            .into_iter()
            .map(name)
            .collect::<Vec<_>>()
            .join(", ")
    )
}

fn name(item: &str) -> &str {
    bare(item)
        .trim_start_matches("pub ")
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .next()
        .unwrap()
}

/// An item without its attributes.
fn bare(item: &str) -> &str {
    match item.trim_start() {
        attributed if attributed.starts_with('#') => bare(attributed.split_once(']').unwrap().1),
        item => item,
    }
}

/// The comma-separated contents of an item's first braces or parentheses.
fn members(item: &str) -> Vec<&str> {
    let body = &item[item.find(['{', '(', ';']).unwrap()..];
    let (mut members, mut from, mut depth) = (Vec::new(), 1, 0);
    for (at, c) in body.char_indices() {
        match c {
            '{' | '(' | '[' | '<' => depth += 1,
            '}' | ')' | ']' | '>' if !body[..at].ends_with('-') => depth -= 1,
            _ => {}
        }
        if depth == 0 || depth == 1 && c == ',' {
            members.extend(
                body.get(from..at)
                    .filter(|member| !member.trim().is_empty()),
            );
            from = at + 1;
        }
        if depth == 0 {
            break;
        }
    }
    members
}

#[test]
fn exhaustive_shapes_are_found_and_no_others() {
    let code = "pub struct A { pub a: Map<u8, u8>, #[serde(default)] pub b: fn() -> u8 }
        pub struct Private { pub a: u8, pub(crate) b: u8 }
        #[non_exhaustive] pub struct Open { pub a: u8 }
        #[non_exhaustive] pub enum B { Unit, #[non_exhaustive] Open { a: u8 }, Named { a: u8 }, Tuple(u8) }
        pub enum C { One, Two }";
    let shapes = exhaustive_shapes(&Source::new("src/a.rs", code));
    assert_eq!(
        shapes,
        ["A(a, b)", "B::Named(a)", "B::Tuple(u8)", "C(One, Two)"]
    );
}

#[test]
fn undocumented_items_are_found_only_if_they_are_public() {
    let public = BTreeSet::from(["A".to_owned()]);
    for (raw, expected) in [
        ("pub struct A;", 1),
        ("pub struct B;\nimpl B {\n    pub fn f() {}\n}", 0),
        (
            "/// A.\n#[derive(Clone)]\npub struct A {\n    pub a: u8,\n    b: u8,\n}",
            1,
        ),
        (
            "/// A.\npub enum A {\n    /// One.\n    One,\n    Two,\n}",
            1,
        ),
        (
            "impl<T> A<T> {\n    pub fn f() {}\n    pub(crate) fn g() {}\n}",
            1,
        ),
        (
            "impl A {\n    /// Runs.\n    pub fn f() -> Result<(), E> {}\n}",
            1,
        ),
        (
            "impl A {\n    /// # Errors\n    pub fn f() -> Result<(), E> {}\n}",
            0,
        ),
    ] {
        let source = Source::new("crates/node/src/a.rs", raw);
        assert_eq!(undocumented(&source, &public).len(), expected, "{raw}");
    }
}
