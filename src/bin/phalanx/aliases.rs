//! Parses the arguments, and handles the synonyms that users know from other programs.

use std::ffi::OsString;

use clap::{
    ArgMatches, Command, Error,
    error::{ContextKind, ContextValue},
};

use crate::help;

/// The commands that list something without a subcommand. `keys` is not among them, because in
/// `keys list` the word would name a record type.
const LISTINGS: [&str; 7] = [
    "backends",
    "balancers",
    "events",
    "limits",
    "members",
    "roles",
    "sources",
];

/// Parses the arguments, of which the first is the executable's name. A listing command may be
/// followed by `list`, which is ignored.
pub(crate) fn parse(arguments: &[OsString]) -> Result<ArgMatches, Error> {
    let error = match help::command().try_get_matches_from(arguments) {
        Ok(matches) => return Ok(matches),
        Err(error) => error,
    };
    if !error.use_stderr() {
        return Err(error); // the help or the version
    }

    let Some(index) = command_position(arguments) else {
        return Err(error);
    };
    let Some(stripped_arguments) = without_list(arguments, index) else {
        return Err(with_better_tip(error, &arguments[index].to_string_lossy()));
    };

    let matches = help::command().try_get_matches_from(stripped_arguments)?;
    // `backends list remove web-1` must not remove anything.
    let has_subcommand = matches
        .subcommand()
        .is_some_and(|(_, subcommand)| subcommand.subcommand().is_some());

    if has_subcommand {
        Err(error)
    } else {
        Ok(matches)
    }
}

/// The position of the command's name. Only `--socket` can have a value before it.
fn command_position(arguments: &[OsString]) -> Option<usize> {
    (1..arguments.len()).find(|&index| {
        let is_option = arguments[index].to_string_lossy().starts_with('-');
        !is_option && arguments[index - 1] != "--socket"
    })
}

/// The arguments without `list`, if that follows a listing at this position.
fn without_list(arguments: &[OsString], index: usize) -> Option<Vec<OsString>> {
    let is_listing = LISTINGS.iter().any(|name| arguments[index] == *name);
    let list_index = index + 1;
    let is_followed_by_list = arguments.get(list_index).is_some_and(|word| word == "list");
    if !is_listing || !is_followed_by_list {
        return None;
    }

    let mut stripped_arguments = arguments.to_vec();
    stripped_arguments.remove(list_index);
    Some(stripped_arguments)
}

/// Replaces clap's tip, which is based on spelling, with one that is based on meaning.
fn with_better_tip(mut error: Error, name: &str) -> Error {
    let program = help::command();
    if name == "status" && program.find_subcommand("top").is_some() {
        let top = ContextValue::String("top".into());
        error.insert(ContextKind::SuggestedSubcommand, top);
    }

    if error.get(ContextKind::InvalidArg) == Some(&ContextValue::String("--reason".into())) {
        // The usage line has clap's guess too.
        let guesses = [
            ContextKind::SuggestedArg,
            ContextKind::Suggested,
            ContextKind::Usage,
        ];
        for guess in guesses {
            error.remove(guess);
        }

        if program.find_subcommand(name).is_some_and(has_why_option) {
            let suggestion = ContextValue::String("--why".into());
            error.insert(ContextKind::SuggestedArg, suggestion);
        }
    }

    error
}

fn has_why_option(command: &Command) -> bool {
    command
        .get_arguments()
        .any(|argument| argument.get_long() == Some("why"))
}
