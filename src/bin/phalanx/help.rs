//! The top-level help of `phalanx`, which lists the commands in groups.

use clap::{Command, CommandFactory as _};

use crate::options::Cli;

/// Each heading with its commands, the most used first.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Look",
        &[
            "top",
            "backends",
            "balancers",
            "members",
            "explain",
            "events",
            "watch",
        ],
    ),
    (
        "Orders",
        &[
            "drain", "undrain", "roll", "disable", "enable", "weight", "limits", "freeze", "thaw",
        ],
    ),
    (
        "Hosts",
        &[
            "agent",
            "doctor",
            "info",
            "stats",
            "reload",
            "token",
            "enrol",
            "join",
            "leave",
            "forget",
            "completions",
            "manual",
        ],
    ),
    (
        "Certificates",
        &["ca", "issuer", "node", "crl", "roles", "inspect"],
    ),
    (
        "Records",
        &["export", "apply", "sources", "keys", "get", "set", "remove"],
    ),
];

/// The parser of the arguments. It needs a template for its help, because clap has one heading for
/// all commands.
pub(crate) fn command() -> Command {
    let command = Cli::command();
    let groups = groups(&command);
    let build_notice = if cfg!(feature = "agent") {
        ""
    } else {
        "This build only manages certificates. The feature `agent` adds the other commands.\n"
    };

    command.help_template(format!(
        "{{about-with-newline}}{build_notice}\n{{usage-heading}} {{usage}}\n       phalanx <COMMAND> --help\n\n\
         {groups}Options:\n{{options}}{{after-help}}"
    ))
}

/// Lists the commands that this build has under their headings. A group without any is left out.
fn groups(root: &Command) -> String {
    let width = root
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or_default();

    let mut paragraphs = Vec::new();
    for (heading, names) in GROUPS {
        let lines: Vec<_> = names
            .iter()
            .filter_map(|name| root.find_subcommand(name))
            .map(|command| command_line(command, width))
            .collect();
        if !lines.is_empty() {
            paragraphs.push(format!("{heading}:\n{}\n\n", lines.join("\n")));
        }
    }

    paragraphs.concat()
}

fn command_line(command: &Command, width: usize) -> String {
    let about = command.get_about().map_or_default(ToString::to_string);
    format!("  {:width$}  {about}", command.get_name())
}

#[cfg(test)]
mod tests {
    #[cfg(feature = "agent")]
    mod commands_page;

    use super::*;

    #[test]
    fn a_group_without_commands_has_no_heading() {
        let root = Command::new("phalanx").subcommand(Command::new("ca").about("Create it"));
        assert_eq!(groups(&root), "Certificates:\n  ca  Create it\n\n");
    }

    #[test]
    fn each_visible_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let visible = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set());

        for command in visible {
            let name = command.get_name();
            let grouped = GROUPS.iter().flat_map(|(_, names)| *names);
            assert_eq!(grouped.filter(|other| **other == name).count(), 1, "{name}");
        }
    }
}
