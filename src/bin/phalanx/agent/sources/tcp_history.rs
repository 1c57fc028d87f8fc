//! Decides whether an answer over UDP is complete after a query over TCP has failed. Does no I/O.
//!
//! Some name servers shorten a datagram without marking it as truncated. Following such an answer
//! would drain the backends that it omits.

use std::{collections::BTreeSet, net::SocketAddr};

use phalanx::for_command::dns::DnsAnswer;

/// The number of lookups in which TCP fails, without any in which it works, after which the name
/// server is assumed not to support TCP.
const FAILURES_MAX: u8 = 3;

/// The results of one source's queries over TCP since the agent started.
#[derive(Debug)]
pub(super) enum TcpHistory {
    Failed { count: u8 },
    Worked { last_complete: AnswerContents },
}

/// The parts of an answer that a name server may shorten.
#[derive(Debug)]
pub(super) struct AnswerContents {
    addresses: BTreeSet<SocketAddr>,
    /// A sample may lack a service's entire first priority, and then has other addresses.
    service_records: BTreeSet<(String, u16)>,
}

impl TcpHistory {
    pub(super) const NEW: Self = Self::Failed { count: 0 };

    /// Records a lookup that was answered. Returns whether its answer counts as complete.
    pub(super) fn on_answer(&mut self, answer: &DnsAnswer) -> bool {
        let contents = AnswerContents {
            addresses: answer.targets.keys().copied().collect(),
            service_records: answer.service_records.clone(),
        };

        if !answer.is_fallback {
            *self = Self::Worked {
                last_complete: contents,
            };
            return true;
        }

        match self {
            Self::Failed { count } => {
                *count = count.saturating_add(1);
                *count >= FAILURES_MAX
            }
            Self::Worked { last_complete } => {
                if may_be_sample(&contents.addresses, &last_complete.addresses)
                    || may_be_sample(&contents.service_records, &last_complete.service_records)
                {
                    return false;
                }

                *last_complete = contents;
                true
            }
        }
    }
}

fn may_be_sample<T: Ord>(records: &BTreeSet<T>, last_complete: &BTreeSet<T>) -> bool {
    records.len() < last_complete.len() && !records.is_disjoint(last_complete)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn over_tcp(ports: Range<u16>) -> DnsAnswer {
        let mut answer = DnsAnswer::default();
        for port in ports {
            answer.targets.insert(([192, 0, 2, 1], port).into(), 0);
        }
        answer
    }

    fn datagram(ports: Range<u16>) -> DnsAnswer {
        let mut answer = over_tcp(ports);
        answer.is_fallback = true;
        answer
    }

    fn with_service_records(mut answer: DnsAnswer, ports: Range<u16>) -> DnsAnswer {
        answer.service_records = ports.map(|port| ("host".into(), port)).collect();
        answer
    }

    #[test]
    fn before_tcp_has_worked_a_datagram_is_complete_after_repeated_failures() {
        let mut history = TcpHistory::NEW;

        for expected in [false, false, true, true] {
            assert_eq!(history.on_answer(&datagram(0..3)), expected);
        }
    }

    #[test]
    fn after_tcp_has_worked_a_datagram_is_complete_unless_it_may_be_a_sample() {
        let mut history = TcpHistory::NEW;
        assert!(history.on_answer(&over_tcp(0..4)));

        let datagrams = [0..3, 1..4, 2..5, 1..5, 1..6, 1..5, 8..9];
        let are_complete = datagrams.map(|ports| history.on_answer(&datagram(ports)));
        assert_eq!(are_complete, [false, false, false, true, true, false, true]);
    }

    #[test]
    fn a_datagram_without_the_first_priority_of_a_service_may_be_a_sample() {
        let mut history = TcpHistory::NEW;
        let with_both_priorities = with_service_records(over_tcp(0..2), 0..6);
        assert!(history.on_answer(&with_both_priorities));

        let with_second_priority = with_service_records(datagram(2..6), 2..6);
        assert!(!history.on_answer(&with_second_priority));
    }
}
