//! The author of a drain. An order stores it in the string `who`.

use std::fmt;

use super::drain::Order;

// User names have no spaces, so none begins with these prefixes.
const ROLL_PREFIX: &str = "roll ";
const SOURCE_PREFIX: &str = "source ";

/// The author of a drain, which decides who may end it. It displays as the order's `who`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrainAuthor<'a> {
    /// A roll (a rolling deploy), and the user who runs it. The user's name may be empty.
    Roll { id: &'a str, user: &'a str },
    /// The source of backends with this name.
    Source(&'a str),
    /// A person or an application.
    Other(&'a str),
}

impl<'a> DrainAuthor<'a> {
    pub(crate) fn from_order(order: &'a Order) -> Self {
        Self::parse(&order.drain.who)
    }

    fn parse(author: &'a str) -> Self {
        if let Some(roll) = author.strip_prefix(ROLL_PREFIX) {
            // The rest is `<id>` or `<id> of <user>`.
            let (id, after_id) = roll.split_once(' ').unwrap_or((roll, ""));
            let user = after_id.strip_prefix("of ").unwrap_or(after_id);
            return Self::Roll { id, user };
        }

        match author.strip_prefix(SOURCE_PREFIX) {
            Some(name) => Self::Source(name),
            None => Self::Other(author),
        }
    }
}

impl fmt::Display for DrainAuthor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Roll { id, user: "" } => write!(f, "{ROLL_PREFIX}{id}"),
            Self::Roll { id, user } => write!(f, "{ROLL_PREFIX}{id} of {user}"),
            Self::Source(name) => write!(f, "{SOURCE_PREFIX}{name}"),
            Self::Other(author) => f.write_str(author),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_author_has_the_text_that_all_releases_read() {
        let roll = |user| DrainAuthor::Roll { id: "0a1b", user };
        let cases = [
            ("roll 0a1b", roll("")),
            ("roll 0a1b of alice", roll("alice")),
            ("source web", DrainAuthor::Source("web")),
            ("roll", DrainAuthor::Other("roll")),
            ("", DrainAuthor::Other("")),
        ];

        for (text, author) in cases {
            assert_eq!(author.to_string(), text);
            assert_eq!(DrainAuthor::parse(text), author);
        }
    }
}
