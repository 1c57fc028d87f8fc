//! A table that reads its own writes back only after it has made further ones.

use std::collections::VecDeque;

use super::model::id;
use super::rules::{flows, key, live, quiet, secs};
use crate::{
    StateChange, SyncableState,
    lb::{
        circuit_breaker::{Breaker, CircuitRule, CircuitState, Circuits},
        conntrack::{ConntrackRules, Flow},
        live_nodes::Moment,
        observations::Observations,
        table::TableLogic,
    },
};

/// Each bit of a schedule chooses a local change or a read. As many reads follow, so that the table catches up.
const STEPS: u32 = 9;

/// A store of one register, with the changes that its table has not read.
#[derive(Default)]
struct OneRegister {
    record: Option<SyncableState>,
    unread: VecDeque<StateChange>,
    now: Moment,
}

impl OneRegister {
    /// Performs the table's writes, after refusing each once.
    fn write(&mut self, table: &mut impl TableLogic) {
        self.now += secs(1);
        table.handle_timeout(self.now, &mut quiet());
        for refused in table.take_writes(self.now) {
            table.retry(&refused);
        }
        for write in table.take_writes(self.now) {
            let old = self.record.take();
            let Some(value) = write.value else {
                self.unread.extend(old.map(|old| StateChange::Removed { old }));
                continue;
            };
            let new = SyncableState::new(write.state_type, write.key, value, self.now.as_secs(), id(0));
            self.record = Some(new.clone());
            self.unread.push_back(StateChange::Put { new, old });
        }
    }

    fn feed_one(&mut self, table: &mut impl TableLogic) {
        if let Some(change) = self.unread.pop_front() {
            table.on_change(&change, 0, self.now, &mut quiet());
        }
    }
}

/// Interleaves local changes and the feed in every way. The table and the store must follow the last local change.
fn check_all_schedules<T: TableLogic>(
    make: fn() -> T,
    set: fn(&mut T, bool, Moment),
    is_shown: fn(&T) -> bool,
) {
    for schedule in 0..1_u32 << STEPS {
        let mut table = make();
        let mut store = OneRegister::default();
        let mut is_set = false;
        let mut earlier = None;
        for step in 0..2 * STEPS {
            if (schedule >> step) & 1 == 1 {
                is_set = !is_set;
                set(&mut table, is_set, store.now);
            } else {
                store.feed_one(&mut table);
            }
            store.write(&mut table);
            assert_eq!(is_shown(&table), is_set, "the table at step {step} of {schedule:b}");
            assert_eq!(store.record.is_some(), is_set, "the store at step {step} of {schedule:b}");
            earlier = earlier.or_else(|| store.record.clone());
        }
        if let Some(new) = earlier {
            table.on_change(&StateChange::Put { new, old: None }, 0, store.now, &mut quiet());
            assert!(is_shown(&table), "a confirmed withdrawal hides a later record after {schedule:b}");
        }
    }
}

#[test]
fn a_withdrawn_report_does_not_return_when_an_earlier_removal_is_read() {
    check_all_schedules(
        || {
            let mut table = Observations::new(Circuits(CircuitRule::MostSevere), id(0));
            table.begin_reading(true, Moment::ZERO);
            table.end_reading(Moment::ZERO, &mut quiet());
            table.set_live(live(0, 1), Moment::ZERO, &mut quiet());
            table
        },
        |table, is_set, _| {
            let open =
                Breaker { state: CircuitState::Open, error_rate: 1.0, period: secs(60), recovered: false };
            if is_set {
                table.report("b", open, None, &mut quiet());
            } else {
                table.withdraw("b", &mut quiet());
            }
        },
        |table| table.own("b").is_some(),
    );
}

#[test]
fn a_withdrawn_flow_does_not_return_when_an_earlier_removal_is_read() {
    check_all_schedules(
        || flows(ConntrackRules { min_packets: 0, ttl: secs(600), ..ConntrackRules::default() }),
        |table, is_set, now| {
            if is_set {
                table.insert(key(1), Flow::new(None), now, &mut quiet());
            } else {
                table.remove(&key(1), now, &mut quiet());
            }
        },
        |table| table.view(&key(1)).is_some(),
    );
}
