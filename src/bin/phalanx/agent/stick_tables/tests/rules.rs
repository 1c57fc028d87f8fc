//! Tests of the rules of summing, on simulated hosts.
//!
//! `TableSimulation::sums` returns `[connections, requests, request rate]`.
//!
//! A *summand* is one HAProxy's entry for a key. A *page* is a cluster record with some of the
//! entries of one HAProxy's table. In a *resync*, a peer sends all entries of all its tables.

use super::fleet::{ENTRY_TTL, TICK_INTERVAL, TableSimulation, entry, layout};
use crate::agent::stick_tables::{
    codec::{EntryUpdate, PeerSignal},
    layout::TableLayout,
    records::PAGE_RENEWAL_INTERVAL,
};

const KEY: u32 = 1;
const OTHER_KEY: u32 = 2;

// Values of `max-keys` that the tests do not reach.
const SMALL_MAX_KEYS: usize = 10;
const LARGE_MAX_KEYS: usize = 1_000;

/// Two hosts that have counted 100 and 30 requests for [`KEY`].
fn fleet_with_counts() -> TableSimulation {
    let mut fleet = TableSimulation::new(2, LARGE_MAX_KEYS);
    fleet.hosts[0].report_requests(KEY, 100);
    fleet.hosts[1].report_requests(KEY, 30);
    fleet.advance(2 * TICK_INTERVAL);
    fleet
}

#[test]
fn every_haproxy_has_the_sum_after_two_ticks() {
    let fleet = fleet_with_counts();
    assert_eq!(fleet.sums(0, KEY), [0, 130, 130]);
    assert_eq!(fleet.sums(1, KEY), [0, 130, 130]);
}

#[test]
fn each_summand_decays_and_expires_at_its_own_time() {
    let mut fleet = TableSimulation::new(2, SMALL_MAX_KEYS);
    fleet.hosts[0].report_requests(KEY, 100);
    fleet.advance(5_000);
    fleet.hosts[1].report_requests(KEY, 30);

    for (elapsed, requests, rate) in [
        (5_000, 130, 130),
        (5_000, 130, 80),
        (5_000, 130, 15),
        (5_000, 130, 0),
        (35_000, 30, 0),
        (5_000, 0, 0),
    ] {
        fleet.advance(elapsed);
        assert_eq!(fleet.sums(0, KEY), [0, requests, rate]);
        assert_eq!(fleet.sums(1, KEY), [0, requests, rate]);
    }

    fleet.advance(6_000);
    assert_eq!(fleet.records.len(), 2, "only the clocks are left");
}

#[test]
fn a_rate_that_arrives_late_has_decayed() {
    let mut fleet = fleet_with_counts();
    // The rate is read 15 seconds after the requests, when half of it has decayed.
    fleet.advance(14_000 - 2 * TICK_INTERVAL);

    fleet.restart_agent(1);
    fleet.advance(1_000);
    assert_eq!(fleet.sums(1, KEY), [0, 100, 50]);
}

#[test]
fn open_connections_and_tables_without_expire_outlive_their_records() {
    let mut fleet = TableSimulation::new(2, SMALL_MAX_KEYS);
    let open_connections = 3;
    fleet.hosts[0].report_counts(KEY, open_connections, 1);
    fleet.hosts[1].reconnect(&TableLayout {
        expire: 0,
        ..layout("/t")
    });
    fleet.hosts[1].report_requests(KEY, 5);

    fleet.advance(2 * PAGE_RENEWAL_INTERVAL + 2_000);
    assert_eq!(fleet.sums(0, KEY), [3, 6, 0]);
    assert_eq!(fleet.sums(1, KEY), [3, 6, 0]);
}

#[test]
fn a_node_that_joins_does_not_count_a_connection_that_has_closed() {
    let mut fleet = TableSimulation::new(2, SMALL_MAX_KEYS);
    let open_connections = 1;
    fleet.hosts[0].report_counts(KEY, open_connections, 1);
    fleet.hosts[0].report_counts(OTHER_KEY, open_connections, 1); // keeps the first page in use
    fleet.advance(TICK_INTERVAL);

    fleet.hosts[0].report_requests(KEY, 1);
    fleet.advance(ENTRY_TTL + 10_000);

    fleet.restart_agent(1);
    fleet.advance(2 * TICK_INTERVAL);
    assert_eq!(fleet.sums(1, KEY), [0; 3]);
    assert_eq!(fleet.sums(1, OTHER_KEY), [1, 1, 0]);
}

#[test]
fn a_dead_agents_counts_leave_the_sums_and_return_if_it_was_only_partitioned() {
    let mut fleet = fleet_with_counts();
    for (is_alive, elapsed, requests) in [
        (false, TICK_INTERVAL, 100),
        (false, 20_000, 100),
        (true, 2 * TICK_INTERVAL, 130),
    ] {
        fleet.hosts[1].is_alive = is_alive;
        fleet.advance(elapsed);
        assert_eq!(fleet.summed_requests(0, KEY), requests);
    }
}

#[test]
fn a_restarted_agent_does_not_count_twice() {
    let mut fleet = fleet_with_counts();
    fleet.hosts[1].report_requests(OTHER_KEY, 7); // in a page that the next run does not overwrite
    fleet.advance(2 * TICK_INTERVAL);

    fleet.restart_agent(1);
    fleet.hosts[1].report_requests(KEY, 31);
    fleet.hosts[1].report_requests(OTHER_KEY, 8);
    fleet.advance(2 * TICK_INTERVAL);

    for host in 0..2 {
        assert_eq!(fleet.summed_requests(host, KEY), 131);
        assert_eq!(fleet.summed_requests(host, OTHER_KEY), 8);
    }
}

#[test]
fn a_partial_resync_is_repeated_and_only_a_finished_one_drops_entries() {
    let mut fleet = fleet_with_counts();
    fleet.hosts[1].reconnect(&layout("/t"));
    fleet.advance(TICK_INTERVAL);

    for (signal, requests) in [
        (PeerSignal::ResyncPartial, 130),
        (PeerSignal::ResyncFinished, 100),
    ] {
        fleet.hosts[1].send(|out| out.signal(signal));
        fleet.advance(1_100);
        assert_eq!(fleet.summed_requests(0, KEY), requests);
        assert_eq!(fleet.hosts[1].resync_requests, 3);
    }
}

#[test]
fn an_update_that_is_repeated_after_a_resync_keeps_its_expiry() {
    let mut fleet = TableSimulation::new(1, SMALL_MAX_KEYS);
    for lifetime in [Some(1_000), None] {
        let update = EntryUpdate {
            id: Some(9),
            lifetime,
            ..entry(KEY, 0, 5)
        };
        fleet.hosts[0].send(|out| out.update(&layout("/t"), &update));
    }

    for requests in [5, 0] {
        fleet.advance(600);
        assert_eq!(fleet.summed_requests(0, KEY), requests);
    }
}

#[test]
fn a_sum_whose_summands_vanished_while_the_agent_was_down_is_reset() {
    let mut fleet = fleet_with_counts();
    fleet.hosts[1].is_alive = false;
    fleet.restart_agent(0);

    fleet.hosts[0].send(|out| {
        out.define(1, &layout("/t_fleet"));
        out.update(&layout("/t_fleet"), &entry(KEY, 0, 130));
    });
    fleet.advance(TICK_INTERVAL);
    assert_eq!(fleet.sums(0, KEY), [0; 3]);
}

#[test]
fn a_stopped_haproxys_connections_end_and_its_other_counts_stay_until_they_expire() {
    let mut fleet = fleet_with_counts();
    let open_connections = 3;
    fleet.hosts[1].report_counts(KEY, open_connections, 30);
    fleet.hosts[1].disconnect();

    for (elapsed, sums) in [
        (2_500, [3, 130, 130]),
        (2_500, [0, 130, 130]),
        (10_000, [0, 130, 65]),
        (ENTRY_TTL, [0, 0, 0]),
    ] {
        fleet.advance(elapsed);
        let [connections, requests, rate] = fleet.sums(0, KEY);
        assert_eq!([connections, requests], sums[..2]);
        assert!(rate.abs_diff(sums[2]) <= 1, "{rate} is not {}", sums[2]);
    }

    assert!(fleet.records.keys().all(|(host, _)| *host == 0));
}

#[test]
fn sums_neither_fall_nor_overshoot_when_records_arrive_out_of_order() {
    let mut fleet = TableSimulation::new(3, LARGE_MAX_KEYS);
    fleet.arrival_percent = 30;

    // The requests for each of 40 keys at each host, and the sums that the first host last had.
    let mut counts = [[0; 3]; 40];
    let mut last_sums = [0; 40];

    for tick in 0..700 {
        // The last ticks have no requests, so that the sums can converge.
        let requests = if tick < 600 { 8 } else { 0 };
        for _ in 0..requests {
            let key = fleet.rng.u8(..40);
            let host = fleet.rng.usize(..3);
            let count = &mut counts[usize::from(key)][host];
            *count += 1;
            fleet.hosts[host].report_requests(key.into(), *count);
        }

        fleet.advance(TICK_INTERVAL);
        for (key, counts) in (0_u8..).zip(counts) {
            let sum = fleet.summed_requests(0, key.into());
            let last_sum = last_sums[usize::from(key)];
            let total = counts.iter().sum();
            assert!(
                (last_sum..=total).contains(&sum),
                "{sum} after {last_sum}, of {counts:?}"
            );
            last_sums[usize::from(key)] = sum;
        }
    }

    assert_eq!(last_sums, counts.map(|counts| counts.iter().sum::<u64>()));
}

#[test]
fn a_full_table_drops_its_oldest_entries_but_no_open_connection() {
    let max_keys = 100;
    let mut fleet = TableSimulation::new(1, max_keys);
    for key in 0..2_000 {
        // Only the oldest entry has an open connection.
        let is_oldest = key == 0;
        let connections = u64::from(is_oldest);
        fleet.hosts[0].report_counts(key, connections, 1);

        let is_tick_due = key % 3 == 1;
        if is_tick_due {
            fleet.advance(TICK_INTERVAL);
        }
        assert!(fleet.records.len() < 40);
    }

    fleet.advance(7_000);
    let counted: Vec<_> = (0..2_000)
        .filter(|key| fleet.summed_requests(0, *key) == 1)
        .collect();
    let expected: Vec<_> = [0].into_iter().chain(1_901..2_000).collect();
    assert_eq!(counted, expected);
}

#[test]
fn a_live_change_overtakes_a_resync() {
    let max_keys = 10_000;
    let mut fleet = TableSimulation::new(1, max_keys);
    for key in 0..3_000 {
        let update = EntryUpdate {
            lifetime: Some(9_000),
            ..entry(key, 0, 1)
        };
        fleet.hosts[0].send(|out| out.update(&layout("/t"), &update));
    }

    fleet.hosts[0].report_requests(2_999, 2);
    fleet.advance(TICK_INTERVAL);
    assert_eq!(fleet.summed_requests(0, 2_998), 0);
    assert_eq!(fleet.summed_requests(0, 2_999), 2);
}

mod slow {
    use super::*;

    #[test]
    fn traffic_follows_the_changes_and_not_the_100_000_keys() {
        let key_count: u32 = 100_000;
        let mut fleet = TableSimulation::new(1, key_count as usize);
        for key in 0..key_count {
            fleet.hosts[0].report_requests(key, 1);
        }
        fleet.advance(1_000);
        assert!((0..key_count).all(|key| fleet.summed_requests(0, key) == 1));
        let bytes_per_new_key = fleet.bytes_written / key_count as usize;

        let idle_seconds: u8 = 10;
        fleet.bytes_written = 0;
        fleet.advance(i64::from(idle_seconds) * 1_000);
        let idle_bytes_per_second = fleet.bytes_written / usize::from(idle_seconds);

        let ticks = 100;
        let changes_per_tick = 100;
        fleet.bytes_written = 0;
        for _ in 0..ticks {
            for _ in 0..changes_per_tick {
                let key = fleet.rng.u32(..key_count);
                fleet.hosts[0].report_requests(key, 2);
            }
            fleet.advance(TICK_INTERVAL);
        }
        let bytes_per_change = fleet.bytes_written / (ticks * changes_per_tick);
        let records = fleet.records.len();

        println!(
            "{bytes_per_new_key} B per new key, {bytes_per_change} B per change, {idle_bytes_per_second} B/s when idle, {records} records"
        );
        assert!(bytes_per_new_key < 30);
        assert!(bytes_per_change < 30);
        assert!(idle_bytes_per_second < 50);
        assert!(records < 600);
    }
}
