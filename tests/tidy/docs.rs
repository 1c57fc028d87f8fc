//! Tests the manual: its links, those that lead to it, its table of contents, and the wire notation
//! of the specification.

use std::{
    collections::BTreeSet,
    fs,
    path::{Component, Path, PathBuf},
    process::Command,
};

use crate::{files, skip};

/// The pages that the messages and samples of the last release name.
const NAMED_BY_RELEASES: &str = "backends balancer block-list certificates commands configuration containers \
    control-socket deploying envoy features haproxy health jobs library limits metrics multi-datacenter \
    records roles sessions sources tables template-language templates";
const RECIPE_LINES_MAX: usize = 15;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Lists the Markdown files under a folder, skipping build output.
fn pages(folder: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        let name = entry.file_name().unwrap().to_string_lossy().into_owned();
        if entry.is_dir() && !name.starts_with('.') && !matches!(&*name, "target" | "node_modules")
        {
            pages.extend(self::pages(&entry));
        } else if entry.extension().is_some_and(|kind| kind == "md") {
            pages.push(entry);
        }
    }
    pages
}

/// A page's text without its code.
fn prose(page: &str) -> String {
    let mut is_code = false;
    let lines = page.lines().filter(|line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_fence && !is_code
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Extracts the targets of Markdown links.
fn links(prose: &str) -> Vec<&str> {
    let after = prose.split("](").skip(1);
    after
        .filter_map(|rest| rest.split_once(')'))
        .map(|(link, _)| link)
        .collect()
}

/// Derives the anchors of a page's headings.
fn anchors(prose: &str) -> BTreeSet<String> {
    let headings = prose.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let heading = heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        heading
            .chars()
            .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
            .collect()
    };
    headings.map(anchor).collect()
}

/// Resolves `..` in a path.
fn plain(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |mut plain, part| {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
        plain
    })
}

/// Explains why a link is broken, if it is.
fn fault(page: &Path, text: &str, link: &str) -> Option<String> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() {
        page.to_owned()
    } else {
        plain(&page.parent()?.join(path))
    };
    let there = if path.is_empty() {
        Some(text.to_owned())
    } else {
        fs::read_to_string(&target).ok()
    };
    let shown = page.strip_prefix(root()).unwrap_or(page).display();
    match there {
        _ if !target.exists() => Some(format!("{shown}: {link} is not there")),
        Some(there) if !anchor.is_empty() && !anchors(&prose(&there)).contains(anchor) => {
            Some(format!("{shown}: {link} has no such heading"))
        }
        _ => None,
    }
}

#[test]
fn every_link_of_a_page_leads_somewhere() {
    let mut faults = Vec::new();
    for page in pages(root()) {
        // These pages are part of the API's documentation, whose links `.ci/release book` checks.
        if page.starts_with(root().join("src/modules")) {
            continue;
        }

        let text = fs::read_to_string(&page).unwrap();
        faults.extend(
            links(&prose(&text))
                .into_iter()
                .filter_map(|link| fault(&page, &text, link)),
        );
    }
    assert!(faults.is_empty(), "\n{}\n", faults.join("\n"));
}

/// The files to which a table of contents links.
fn listed(contents: &Path) -> BTreeSet<PathBuf> {
    let text = fs::read_to_string(contents).unwrap();
    links(&text)
        .into_iter()
        .map(|link| plain(&contents.with_file_name(link)))
        .collect()
}

#[test]
fn the_book_has_every_page_for_users_and_no_internals() {
    let docs = root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let book = listed(&summary);
    for page in pages(&docs).into_iter().filter(|page| *page != summary) {
        let belongs = !page.starts_with(docs.join("internals"));
        assert_eq!(
            book.contains(&page),
            belongs,
            "whether docs/SUMMARY.md has {}",
            page.display()
        );
    }
}

#[test]
fn a_long_recipe_is_a_file_and_no_block_of_a_page() {
    let docs = root().join("docs");
    for page in listed(&docs.join("SUMMARY.md")) {
        if !page.starts_with(&docs) || page.ends_with("commands.md") {
            continue;
        }

        let text = fs::read_to_string(&page).unwrap();
        for block in text.split("```").skip(1).step_by(2) {
            let (language, code) = block.split_once('\n').unwrap();
            let is_recipe = !language.starts_with("rust") && language != "console";
            assert!(
                !is_recipe || code.lines().count() <= RECIPE_LINES_MAX,
                "move this block of {} into contrib:\n{code}",
                page.display()
            );
        }
    }
}

#[test]
fn the_index_of_the_internals_has_each_of_their_pages() {
    let internals = root().join("docs/internals");
    let index = internals.join("README.md");
    let listed = listed(&index);
    for page in pages(&internals).into_iter().filter(|page| *page != index) {
        assert!(
            listed.contains(&page),
            "docs/internals/README.md lacks {}",
            page.display()
        );
    }
}

#[test]
fn every_page_that_a_release_names_exists() {
    let chapters = NAMED_BY_RELEASES
        .split(' ')
        .map(|name| format!("{name}.md"));
    for name in chapters {
        assert!(
            root().join("docs").join(&name).exists(),
            "a release names docs/{name}"
        );
    }
}

#[test]
fn every_page_that_code_or_a_sample_names_exists() {
    let sources = ["src", "crates", "contrib", "examples/secured_cluster"]
        .iter()
        .flat_map(|it| files(&root().join(it)));
    for source in sources {
        let text = fs::read_to_string(&source).unwrap_or_default();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/.-".contains(c));
        for (page, _) in words.filter_map(|word| word.strip_prefix("docs/")?.split_once(".md")) {
            let path = root().join(format!("docs/{page}.md"));
            assert!(
                path.exists(),
                "{} names {}",
                source.display(),
                path.display()
            );
        }
    }
}

#[test]
fn every_test_that_the_security_page_names_exists() {
    let page = fs::read_to_string(root().join("SECURITY.md")).unwrap();
    let (_, table) = page.split_once("| promise | tests |").unwrap();
    let sources = ["src", "crates", "tests"]
        .iter()
        .flat_map(|it| files(&root().join(it)));
    let code: String = sources
        .filter_map(|source| fs::read_to_string(source).ok())
        .collect();
    for tests in table.lines().filter_map(|row| row.split('|').nth(2)) {
        for name in tests.split('`').skip(1).step_by(2) {
            assert!(
                code.contains(&format!("fn {name}(")),
                "SECURITY.md names {name}"
            );
        }
    }
}

#[test]
fn the_specified_notation_decodes_the_golden_bytes() {
    assert_decoded("--golden", "crates/proto/src/wire/golden.txt");
}

#[test]
fn the_specified_notation_decodes_the_test_vectors() {
    assert_decoded("--vectors", "docs/internals/protocol/vectors.txt");
}

/// Asserts that `decode.py`, run with this option, explains every byte of the samples in a file.
fn assert_decoded(option: &str, samples: &str) {
    if !skip::require("python3", "--version") {
        return;
    }
    let decoder = root().join("docs/internals/protocol/decode.py");
    let output = Command::new("python3")
        .arg(decoder)
        .arg(option)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let listing = String::from_utf8(output.stdout).unwrap();
    for line in fs::read_to_string(root().join(samples)).unwrap().lines() {
        let (name, bytes) = line.split_once(' ').unwrap();
        let (_, section) = listing.split_once(&format!("# {name}\n")).unwrap();
        let lines = section.lines().take_while(|line| !line.is_empty());
        let hex = lines
            .filter_map(|line| line.split("   ").next())
            .collect::<String>()
            .replace(' ', "");
        assert_eq!(hex, bytes, "{name}");
    }
}

#[test]
fn a_link_to_nothing_and_one_to_no_heading_are_found() {
    let page = root().join("docs/choosing.md");
    let text = "# A heading: here\n[x](#a-heading-here) [y](#there)\n```\n[z](nowhere.md)\n```\n[w](nowhere.md#x)";
    let faults: Vec<_> = links(&prose(text))
        .into_iter()
        .filter_map(|link| fault(&page, text, link))
        .collect();
    assert_eq!(faults.len(), 2, "{faults:?}");
    assert!(faults[0].contains("#there has no such heading") && faults[1].contains("is not there"));
}
