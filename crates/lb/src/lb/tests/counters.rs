//! Tests of the sliding windows of counters.

use std::time::Duration;

use super::{
    TableInputs as _,
    model::id,
    support::{NEW_STORE, changes, secs},
};
use crate::lb::{counters::CounterLogic, live_nodes::MonoTime, table::TableLogic};

#[test]
fn a_window_slides_and_a_steady_rate_stays_visible() {
    let mut table = CounterLogic::new(id(0));
    table.begin_reading(NEW_STORE, MonoTime::ZERO);
    let mut now = MonoTime::ZERO;
    let mut write_count: u32 = 0;

    // Count one event every 100 ms, for ten windows.
    for _ in 0..100 {
        table.add("c", 1, secs(1), now, &mut changes());
        now += Duration::from_millis(100);
        table.handle_timeout(now, &mut changes());

        for write in table.take_writes(now) {
            let outlasts_next_write = write.options.ttl >= Some(Duration::from_millis(500));
            assert!(outlasts_next_write, "the record expires too early");
            write_count += 1;
        }
    }

    let sum = table.view("c").unwrap().sum;
    assert!((9..=11).contains(&sum), "{sum} in a second");
    assert!(
        (15..=110).contains(&write_count),
        "{write_count} writes in ten seconds"
    );

    for _ in 0..20 {
        now += Duration::from_millis(100);
        table.handle_timeout(now, &mut changes());
    }
    assert!(
        table.view("c").is_none(),
        "nothing was counted for two windows"
    );
    assert_eq!(table.next_timeout(), None, "no timer remains");
}
