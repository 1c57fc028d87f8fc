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
    Failed {
        count: u8,
    },
    /// `addresses` is the size of the last answer over TCP.
    Worked {
        addresses: usize,
    },
}

impl TcpHistory {
    pub(super) const NEW: Self = Self::Failed { count: 0 };

    /// Records a lookup that was answered; `is_fallback` means over UDP, after TCP has failed.
    /// Returns whether its answer counts as complete.
    pub(super) fn on_answer(&mut self, is_fallback: bool, addresses: usize) -> bool {
        if !is_fallback {
            *self = Self::Worked { addresses };
            return true;
        }

        match self {
            Self::Failed { count } => {
                *count = count.saturating_add(1);
                *count >= FAILURES_MAX
            }
            // A datagram of that size cannot shrink the pool.
            Self::Worked {
                addresses: tcp_addresses,
            } => addresses >= *tcp_addresses,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn before_tcp_has_worked_a_datagram_is_complete_after_repeated_failures() {
        let mut history = TcpHistory::NEW;

        let are_complete = [3; 4].map(|addresses| history.on_answer(true, addresses));
        assert_eq!(are_complete, [false, false, true, true]);
    }

    #[test]
    fn after_tcp_has_worked_a_datagram_is_complete_only_if_it_is_no_shorter() {
        let mut history = TcpHistory::NEW;
        assert!(history.on_answer(false, 4));

        let are_complete = [3, 3, 3, 4, 5].map(|addresses| history.on_answer(true, addresses));
        assert_eq!(are_complete, [false, false, false, true, true]);
    }
}
