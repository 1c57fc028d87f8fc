//! The `manual` command: writes a manual page for each command, from its help texts.

use std::{io, path::Path};

use clap::{Command, CommandFactory as _};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};
use phalanx_node::util::files;

use crate::{
    options::Cli,
    report::{Failure, Report, shell_quoted},
};

/// The end of `phalanx(1)`, in roff.
const FILES_SECTION: &str = "\
.SH FILES
.TP
/etc/phalanx/agent.toml
The default configuration of agent and doctor.
.TP
/run/phalanx/agent.sock
The control socket of the system's agent.
.TP
/var/lib/phalanx
The saved state of the package's agent, and its key if it has enrolled.
.TP
/usr/share/doc/phalanx/docs
The package's guides. Begin with deploying.md.
";

pub(crate) fn write(out: &Path) -> Result<Report, Failure> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build(); // gives each subcommand its full name

    let count = files::create_dir(out)
        .and_then(|()| write_pages(&command, FILES_SECTION, out))
        .map_err(|error| unwritable_dir(out, &error))?;

    let report = Report::new(format!("wrote {count} manual pages to {}", out.display()))
        .next(format!("man -l {}", shell_quoted(&out.join("phalanx.1"))))
        .field("dir", out.display().to_string())
        .field("count", count);
    Ok(report)
}

fn unwritable_dir(out: &Path, error: &io::Error) -> Failure {
    Failure::new(format!(
        "{}: it cannot be written ({error}); choose another directory",
        out.display()
    ))
}

/// Writes the pages of a command and its subcommands, and returns their number.
fn write_pages(command: &Command, footer: &str, out: &Path) -> io::Result<usize> {
    // `clap_mangen` would put the examples under the heading EXTRA.
    let without_examples = command.clone().after_help(None::<&str>);
    let empty_date = "\"\"";
    let man = Man::new(without_examples)
        .date(empty_date)
        .source(concat!("phalanx ", env!("CARGO_PKG_VERSION")));

    let mut page = Vec::new();
    man.render(&mut page)?;
    let after_help = command.get_after_help().map(ToString::to_string);
    page.extend(sections(&after_help.unwrap_or_default()).bytes());
    page.extend(footer.bytes());
    files::replace(&out.join(man.get_filename()), &page)?;

    let mut count = 1;
    for subcommand in command.get_subcommands() {
        count += write_pages(subcommand, ".SH SEE ALSO\nphalanx(1)\n", out)?;
    }
    Ok(count)
}

/// Converts the end of a help text to roff. A paragraph's first line is a heading if the next one
/// is indented.
fn sections(help: &str) -> String {
    let mut roff = Roff::new();
    for paragraph in help.split_terminator("\n\n") {
        let Some((heading, items)) = paragraph.split_once(":\n  ") else {
            roff.control("PP", []).text([roman(paragraph)]);
            continue;
        };

        // `nh` and `na` turn off hyphenation and justification.
        roff.control("SH", [heading.to_uppercase().as_str()])
            .control("nh", [])
            .control("na", []);

        // A line continues the one before it if that ends with a backslash, or if it has a deeper
        // indent.
        let items = items.replace("\\\n    ", "");
        for item in items.replace("\n     ", " ").lines() {
            roff.control("PP", []).text([roman(item.trim())]);
        }
    }

    roff.render()
}
