//! Completes short names by the `search`, `domain` and `ndots` of resolv.conf(5).

use std::io::{Error, ErrorKind, Result};

use simple_dns::Name;

/// The maximum number of search domains. Kubernetes allows as many.
const DOMAINS_MAX: usize = 32;
/// A higher `ndots` counts as this, as in resolv.conf(5).
const NDOTS_MAX: usize = 15;

/// The domains in which a name is looked for. The default has none.
#[derive(Default)]
pub(super) struct SearchList {
    domains: Vec<String>,
    /// The number of dots from which a name is first tried as it is written. With fewer, it is
    /// tried that way last.
    ndots: usize,
}

/// The next step after a query that has failed without saying that the name is absent. The name as
/// it is written is always tried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterError {
    /// For seeds, where a wrong answer does no harm. Only a search domain that times out ends the
    /// list, to bound the wait.
    NextDomain,
    /// For the agent's sources of backends, where the same name in another domain would replace a
    /// pool's backends.
    NoFurtherDomain,
}

impl SearchList {
    /// Reads a resolv.conf. The last `search` or `domain` line counts.
    pub(super) fn parse(text: &str) -> Self {
        let mut domains = Vec::new();
        let mut ndots = 1;
        for line in text.lines() {
            let mut words = line
                .split_whitespace()
                .take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("search") => domains = words.take(DOMAINS_MAX).collect(),
                Some("domain") => domains = words.take(1).collect(),
                Some("options") => ndots = words.filter_map(parse_ndots).last().unwrap_or(ndots),
                _ => {}
            }
        }

        let domains = domains
            .into_iter()
            .map(|domain| domain.trim_matches('.'))
            .filter(|domain| !domain.is_empty());
        Self {
            domains: domains.map(Into::into).collect(),
            ndots,
        }
    }

    /// Returns the first answer of `query` for the full names that `name` may represent. `query`
    /// reports a name without the requested records as [`not_found`].
    pub(super) async fn find<T, F: Future<Output = Result<T>>>(
        &self,
        name: &str,
        after_error: AfterError,
        query: impl Fn(String) -> F,
    ) -> Result<T> {
        let mut reasons = Vec::new();
        let mut skips_domains = false;
        for candidate in self.candidates(name) {
            let has_domain = candidate != name;
            if has_domain && skips_domains {
                continue;
            }

            let error = match query(candidate.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };

            if error.kind() == ErrorKind::NotFound {
                reasons.push(error.to_string());
                continue;
            }

            let domain_timed_out = has_domain && error.kind() == ErrorKind::TimedOut;
            if after_error == AfterError::NoFurtherDomain || domain_timed_out {
                skips_domains = true;
            }

            let reason = if has_domain {
                format!("{candidate:?}: {error}")
            } else {
                error.to_string()
            };
            reasons.push(reason);
        }

        Err(Error::other(reasons.join("; ")))
    }

    fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.into()];
        }

        let completed = self.domains.iter().map(|domain| format!("{name}.{domain}"));
        let mut candidates: Vec<_> = completed.filter(|full| Name::new(full).is_ok()).collect();

        let index = if name.matches('.').count() >= self.ndots {
            0
        } else {
            candidates.len()
        };
        candidates.insert(index, name.into());
        candidates
    }
}

/// The error for a name that does not exist, or has no records of the requested type.
pub(super) fn not_found(message: String) -> Error {
    Error::new(ErrorKind::NotFound, message)
}

fn parse_ndots(option: &str) -> Option<usize> {
    let digits = option.strip_prefix("ndots:")?;
    let ndots: usize = digits.parse().ok()?;
    Some(ndots.min(NDOTS_MAX))
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::ready};

    use super::*;

    #[test]
    fn a_name_is_completed_in_the_order_of_resolv_conf() {
        for (text, name, candidates) in [
            ("", "a", "a"),
            ("search x y. # z", "a", "a.x a.y a"),
            ("search x y", "a.b", "a.b a.b.x a.b.y"),
            (
                "search x\noptions rotate ndots:2\noptions edns0",
                "a.b",
                "a.b.x a.b",
            ),
            ("search x\noptions ndots:5", "a.b.", "a.b."),
            ("search x\noptions ndots:0", "a", "a a.x"),
            ("search x\noptions ndots:many", "a", "a.x a"),
            ("search x\ndomain y z", "a", "a.y a"),
            ("domain y\nsearch .\n;search x", "a", "a"),
            (&format!("search {} y", "x".repeat(64)), "a", "a.y a"),
        ] {
            let actual = SearchList::parse(text).candidates(name).join(" ");
            assert_eq!(actual, candidates, "{text}");
        }
    }

    #[tokio::test]
    async fn after_a_failed_query_a_seed_tries_the_next_domain_but_a_source_does_not() {
        use AfterError::{NextDomain, NoFurtherDomain};

        for (after_error, kind, name, expected) in [
            (NoFurtherDomain, ErrorKind::NotFound, "a", "a.x a.y a"),
            (NoFurtherDomain, ErrorKind::Other, "a", "a.x a"),
            (NoFurtherDomain, ErrorKind::TimedOut, "a.b", "a.b"),
            (NextDomain, ErrorKind::Other, "a", "a.x a.y a"),
            (NextDomain, ErrorKind::TimedOut, "a.b", "a.b a.b.x"),
        ] {
            let queried = RefCell::new(Vec::new());
            let fail = |name| {
                queried.borrow_mut().push(name);
                ready(Err::<(), _>(kind.into()))
            };

            SearchList::parse("search x y")
                .find(name, after_error, fail)
                .await
                .unwrap_err();

            assert_eq!(queried.take().join(" "), expected, "{kind}");
        }
    }
}
