//! Keeps the public types able to grow. Programs can name every field of an exhaustive struct or
//! variant, so its shape can never change. `frozen.txt` lists those shapes; everything else must be
//! `#[non_exhaustive]`.

use std::collections::BTreeSet;

use super::{Source, none, sources};

/// Paths that are hidden from the library's documentation.
const HIDDEN: [&str; 7] = [
    "src/bin/",
    "src/dev/bench",
    "src/dev/fuzzing/",
    "src/dev/sim/",
    "src/control/messages/protocol.rs",
    "src/lb/checks.rs",
    "src/types/built_in.rs",
];

#[test]
fn frozen_types_keep_their_fields_and_all_others_can_grow() {
    let public = sources()
        .iter()
        .filter(|source| !HIDDEN.iter().any(|path| source.path.starts_with(path)));
    let found: BTreeSet<_> = public.flat_map(exhaustive_shapes).collect();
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
