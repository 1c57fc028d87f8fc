//! Copies the doc comments of each file of the internal crates into a page, for rustdoc to test.

use std::{env, error::Error, fmt::Write as _, fs, path::Path};

const CRATES: &str = "../../crates";
/// The files with examples that some builds lack, by the beginning of their path, and their `cfg`.
const CONDITIONS: [(&str, &str); 5] = [
    ("lb/src/control/", r#"all(feature = "control", unix)"#),
    ("lb/src/lb/limits/layer", r#"feature = "tower""#),
    ("lb/src/lb/pool/service/", r#"feature = "tower""#),
    ("node/src/cluster/lifecycle", "unix"),
    ("node/src/cluster/monitoring", r#"feature = "metrics""#),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={CRATES}");

    let out_dir = env::var("OUT_DIR")?;
    let out_dir = Path::new(&out_dir);
    let mut modules = String::new();

    for file in glob::glob(&format!("{CRATES}/*/src/**/*.rs"))? {
        let file = file?;
        let page = doc_comments(&fs::read_to_string(&file)?);
        if !page.contains("```") {
            continue;
        }

        let name = file.strip_prefix(CRATES)?.with_extension("");
        let name = name.to_string_lossy().replace('\\', "/");
        for (start, condition) in CONDITIONS {
            if name.starts_with(start) {
                writeln!(modules, "#[cfg({condition})]")?;
            }
        }

        let module = name.replace("/src/", "/").replace('/', "_");
        fs::write(out_dir.join(format!("{module}.md")), page)?;
        writeln!(modules, "#[doc = include_str!(\"{module}.md\")]")?;
        writeln!(modules, "mod {module} {{}}")?;
    }

    if modules.is_empty() {
        writeln!(modules, "compile_error!(\"{CRATES} has no examples\");")?;
    }
    fs::write(out_dir.join("examples.rs"), modules)?;
    Ok(())
}

/// The text of a file's doc comments. Other lines become empty, so a test is named after its line.
fn doc_comments(source: &str) -> String {
    let lines: Vec<_> = source.lines().map(doc_comment).collect();
    lines.join("\n")
}

fn doc_comment(line: &str) -> &str {
    let line = line.trim_start();
    let text = line.strip_prefix("///").or(line.strip_prefix("//!"));
    let text = text.unwrap_or_default();
    text.strip_prefix(' ').unwrap_or(text)
}
