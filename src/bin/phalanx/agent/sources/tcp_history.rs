//! Decides whether an answer over UDP is complete after a query over TCP has failed. Does no I/O.
//!
//! Some name servers shorten a datagram without marking it as truncated. Following such an answer
//! would drain the backends that it omits.

/// The number of lookups in which TCP fails, without any in which it works, after which the name
/// server is assumed not to support TCP.
const FAILURES_MAX: u8 = 3;

/// The results of one source's queries over TCP since the agent started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TcpHistory {
    Failed { count: u8 },
    Worked,
}

impl TcpHistory {
    pub(super) const NEW: Self = Self::Failed { count: 0 };

    /// Records a lookup that was answered; `is_fallback` means over UDP, after TCP has failed.
    /// Returns whether its answer counts as complete.
    pub(super) fn on_answer(&mut self, is_fallback: bool) -> bool {
        if !is_fallback {
            *self = Self::Worked;
            return true;
        }

        match self {
            Self::Failed { count } => {
                *count = count.saturating_add(1);
                *count >= FAILURES_MAX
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
