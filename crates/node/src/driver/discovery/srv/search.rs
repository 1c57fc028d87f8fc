//! Completes short names by the `search`, `domain` and `ndots` of resolv.conf(5).

use std::io::{Error, ErrorKind, Result};

use hickory_resolver::proto::rr::Name;

/// The domains in which a name is looked for. The default has none.
#[derive(Default)]
pub(super) struct SearchList {
    pub(super) domains: Vec<String>,
    /// The number of dots from which a name is first tried as it is written. With fewer, it is
    /// tried that way last.
    pub(super) ndots: usize,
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

        let domains = self.domains.iter().filter(|domain| !domain.is_empty());
        let completed = domains.map(|domain| format!("{name}.{domain}"));
        let mut candidates: Vec<_> = completed
            .filter(|full| Name::from_ascii(full).is_ok())
            .collect();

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

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::ready};

    use super::*;

    fn search_list(domains: &[&str], ndots: usize) -> SearchList {
        let domains = domains.iter().map(ToString::to_string).collect();
        SearchList { domains, ndots }
    }

    #[test]
    fn a_name_is_completed_in_the_order_of_resolv_conf() {
        let too_long = "x".repeat(64);

        for (domains, ndots, name, candidates) in [
            (&[""][..], 1, "a", "a"),
            (&["x", "y"], 1, "a", "a.x a.y a"),
            (&["x", "y"], 1, "a.b", "a.b a.b.x a.b.y"),
            (&["x"], 2, "a.b", "a.b.x a.b"),
            (&["x"], 5, "a.b.", "a.b."),
            (&["x"], 0, "a", "a a.x"),
            (&[&too_long, "y"], 1, "a", "a.y a"),
        ] {
            let actual = search_list(domains, ndots).candidates(name).join(" ");
            assert_eq!(actual, candidates, "{domains:?}");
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

            search_list(&["x", "y"], 1)
                .find(name, after_error, fail)
                .await
                .unwrap_err();

            assert_eq!(queried.take().join(" "), expected, "{kind}");
        }
    }
}
