//! Decides whether an answer over UDP is complete after a query over TCP has failed. Does no I/O.
//!
//! Some name servers shorten a datagram without marking it as truncated. Following such an answer
//! would drain the backends that it omits.

use std::{collections::BTreeSet, net::SocketAddr};

/// The number of lookups in which TCP fails, without any in which it works, after which the name
/// server is assumed not to support TCP.
const FAILURES_MAX: u8 = 3;

/// The results of one source's queries over TCP since the agent started.
#[derive(Debug)]
pub(super) enum TcpHistory {
    Failed { count: u8 },
    Worked { last_complete: BTreeSet<SocketAddr> },
}

impl TcpHistory {
    pub(super) const NEW: Self = Self::Failed { count: 0 };

    /// Records a lookup that was answered; `is_fallback` means over UDP, after TCP has failed.
    /// Returns whether its answer counts as complete.
    pub(super) fn on_answer(&mut self, is_fallback: bool, answer: BTreeSet<SocketAddr>) -> bool {
        if !is_fallback {
            *self = Self::Worked {
                last_complete: answer,
            };
            return true;
        }

        match self {
            Self::Failed { count } => {
                *count = count.saturating_add(1);
                *count >= FAILURES_MAX
            }
            Self::Worked { last_complete } => {
                let is_shorter = answer.len() < last_complete.len();
                let may_be_sample = is_shorter && !answer.is_disjoint(last_complete);
                if may_be_sample {
                    return false;
                }

                *last_complete = answer;
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn answer(ports: Range<u16>) -> BTreeSet<SocketAddr> {
        ports.map(|port| ([192, 0, 2, 1], port).into()).collect()
    }

    #[test]
    fn before_tcp_has_worked_a_datagram_is_complete_after_repeated_failures() {
        let mut history = TcpHistory::NEW;

        for expected in [false, false, true, true] {
            assert_eq!(history.on_answer(true, answer(0..3)), expected);
        }
    }

    #[test]
    fn after_tcp_has_worked_a_datagram_is_complete_unless_it_may_be_a_sample() {
        let mut history = TcpHistory::NEW;
        assert!(history.on_answer(false, answer(0..4)));

        let datagrams = [0..3, 1..4, 2..5, 1..5, 1..6, 1..5, 8..9];
        let are_complete = datagrams.map(|ports| history.on_answer(true, answer(ports)));
        assert_eq!(are_complete, [false, false, false, true, true, false, true]);
    }
}
