//! Decides what an answer by datagram is worth after a query over TCP has failed. Does no I/O.
//!
//! Some name servers shorten a datagram without marking it as truncated. Following such an answer
//! would drain the backends that it omits.

/// After this many lookups without TCP, and none with it, the name server is taken to have none.
const FAILURES_MAX: u8 = 3;

/// The results of one source's queries over TCP since the agent started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TcpHistory {
    Failed { times: u8 },
    Worked,
}

impl TcpHistory {
    pub(super) const NEW: Self = Self::Failed { times: 0 };

    /// Records a lookup that was answered. Returns whether its answer can be taken as complete.
    pub(super) fn on_answer(&mut self, is_fallback: bool) -> bool {
        match self {
            _ if !is_fallback => {
                *self = Self::Worked;
                true
            }
            Self::Failed { times } => {
                *times = times.saturating_add(1);
                *times >= FAILURES_MAX
            }
            Self::Worked => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datagram_is_complete_only_after_tcp_has_failed_repeatedly_and_never_worked() {
        let mut history = TcpHistory::NEW;

        let answers = [true, true, true, true, false, true];
        let are_complete = answers.map(|is_fallback| history.on_answer(is_fallback));
        assert_eq!(are_complete, [false, false, true, true, true, false]);
    }
}
