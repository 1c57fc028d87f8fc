//! Delays accusations while recent ones have proved false.
//!
//! Every member receives an accusation and verifies its refutation. On busy hosts that work delays
//! further acks, and false alarms sustain themselves. All members see them, so all lengthen their
//! timeouts together. When 40 simulated hosts pause in turn for up to 2.5 s, each node sees 6.7
//! suspicions, and 24.4 without this rule.

use std::{collections::VecDeque, time::Duration};

use crate::NodeId;
use crate::proto::Time;

/// How long a false alarm counts. A longer time keeps a busy cluster calm, and detects real deaths
/// later meanwhile.
const ALARM_TTL: Duration = Duration::from_secs(30);
/// The maximum number of alarms that count. With default settings they reach the longest delay at
/// any cluster size.
const ALARMS_MAX: usize = 32;

/// The members that were suspected while they were running, and when each was last cleared, oldest
/// first.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct FalseAlarms(VecDeque<(NodeId, Time)>);

impl FalseAlarms {
    pub(in crate::proto) fn track(&mut self, id: &NodeId, now: Time) {
        self.0.retain(|(other, _)| other != id);
        if self.0.len() == ALARMS_MAX {
            self.0.pop_front();
        }

        self.0.push_back((id.clone(), now));
    }

    pub(in crate::proto) fn forget(&mut self, id: &NodeId) {
        self.0.retain(|(other, _)| other != id);
    }

    pub(in crate::proto::membership) fn count_recent(&self, now: Time) -> u32 {
        let mut count = 0;
        for &(_, cleared_at) in &self.0 {
            if now.since(cleared_at) < ALARM_TTL {
                count += 1;
            }
        }
        count
    }
}
