//! Each checker fires on the fault that it looks for, and only then. `.ci/release tools` runs
//! these.

use super::*;

fn nodes(a: &[(u16, u64)], b: &[(u16, u64)]) -> [(String, Records); 2] {
    [("a", a), ("b", b)].map(|(name, records)| (name.into(), records.iter().copied().collect()))
}

/// A ledger in which `a` has written 7 to key 0, and `b` has deleted key 1.
fn ledger() -> Ledger {
    let mut ledger = Ledger::default();
    assert_eq!(
        [ledger.write("a", Some(7)), ledger.write("b", None)],
        [Some(0), Some(1)]
    );
    ledger
}

#[test]
fn a_missing_stale_or_resurrected_record_is_a_lost_write_in_any_round() {
    let right = &[(0, 7)][..];
    for wrong in [&[][..], &[(0, 6)], &[(0, 7), (1, 5)]] {
        for found in [
            nodes(right, wrong),
            nodes(wrong, right),
            nodes(wrong, wrong),
        ] {
            assert_eq!(ledger().lost_writes(&found).len(), 1, "{found:?}");
            let mut later = ledger();
            assert!(later.lost_writes(&nodes(right, right)).is_empty());
            assert_eq!(later.lost_writes(&found).len(), 1, "{found:?}");
        }
    }
}

#[test]
fn a_kill_excuses_only_its_victims_unreplicated_writes_and_no_disagreement() {
    let (with, without) = (&[(0, 7)][..], &[][..]);
    for (killed, survivor, found, lost) in [
        ("a", without, nodes(without, without), 0),
        ("a", without, nodes(with, with), 0),
        ("a", without, nodes(without, with), 1),
        ("a", with, nodes(without, without), 1),
        ("b", without, nodes(without, without), 1),
    ] {
        let mut ledger = ledger();
        ledger.writer_killed(killed, &survivor.iter().copied().collect());
        assert_eq!(
            ledger.lost_writes(&found).len(),
            lost,
            "{killed} {survivor:?} {found:?}"
        );
    }
}

#[test]
fn no_key_is_written_twice_between_two_checks() {
    let mut ledger = Ledger::default();
    assert!(
        (0..=KEYS)
            .filter_map(|_| ledger.write("a", None))
            .eq(0..KEYS)
    );
    ledger.lost_writes(&nodes(&[], &[]));
    assert_eq!(ledger.write("a", None), Some(0));
}

#[test]
fn a_wrong_member_an_expired_record_or_a_different_row_is_a_disagreement() {
    let after = |change: fn(&mut View)| {
        let view = View {
            alive: ["a".into(), "b".into()].into(),
            leases: 0,
            tables: [("sum".into(), "1".into())].into(),
        };
        let mut changed = view.clone();
        change(&mut changed);
        disagreements(&[("a".into(), changed), ("b".into(), view)]).len()
    };
    assert_eq!(after(|_| {}), 0);
    assert_eq!(after(|view| _ = view.alive.remove("b")), 1);
    assert_eq!(after(|view| _ = view.alive.insert("gone".into())), 1);
    assert_eq!(after(|view| view.leases = 1), 1);
    assert_eq!(after(|view| view.tables.clear()), 1);
    assert_eq!(
        after(|view| _ = view.tables.insert("sum".into(), "2".into())),
        1
    );
}

#[test]
fn a_death_is_false_unless_the_observer_could_not_reach_the_node_then() {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let outages = [
        Outage::Down("a".into(), at(10)..at(20)),
        Outage::Cut(["a".into(), "b".into()].into(), at(50)..at(60)),
    ];
    for (observer, node, second, expected) in [
        ("b", "a", 9, 1),
        ("b", "a", 15, 0),
        ("b", "a", 24, 0),
        ("b", "a", 25, 1),
        ("a", "b", 20, 1), // a node that was paused blames another
        ("a", "c", 55, 0),
        ("c", "a", 55, 0),
        ("a", "b", 55, 1),
        ("c", "d", 55, 1),
    ] {
        let death = Death {
            observer: observer.into(),
            node: node.into(),
            at: at(second),
        };
        assert_eq!(
            false_deaths(&[death], &outages).len(),
            expected,
            "{observer} {node} {second}"
        );
    }
}

fn trend(minutes: u32, usage: fn(u32) -> (u32, usize)) -> Trend {
    let mut trend = Trend::default();
    for minute in 0..=minutes {
        let (heap_kib, descriptors) = usage(minute);
        trend.add(
            Duration::from_secs(60) * minute,
            Usage {
                resident_kib: 1,
                heap_kib,
                descriptors,
            },
        );
    }
    trend
}

#[test]
fn a_heap_that_grows_after_the_warm_up_is_a_leak() {
    let leaking = trend(120, |minute| (100_000 + 4 * minute, 9));
    assert_eq!(
        leaking.leaks(),
        ["the heap in use grows by 0.239 % an hour"]
    );

    let within_the_limit = trend(120, |minute| (100_000 + minute, 9));
    assert!(within_the_limit.leaks().is_empty());
    assert_eq!(within_the_limit.possible_leak(), None);

    let warming_up = trend(120, |minute| (1_000 * minute.min(30), 9));
    assert!(warming_up.leaks().is_empty());

    let too_short = trend(59, |minute| (1_000 * minute, 9));
    assert!(too_short.heap_slope().is_none());
}

#[test]
fn a_heap_that_grows_beyond_its_noise_is_a_leak() {
    for (noise_kib, leaks) in [(10, 1), (2_000, 0)] {
        let mut trend = Trend::default();
        for minute in 0..=120 {
            let heap_kib = 100_000 + 5 * minute + noise_kib * (minute % 2);
            trend.add(
                Duration::from_secs(60) * minute,
                Usage {
                    resident_kib: 1,
                    heap_kib,
                    descriptors: 9,
                },
            );
        }
        assert_eq!(trend.leaks().len(), leaks);
    }
}

#[test]
fn noise_that_could_hide_a_leak_leaves_the_heap_undecided() {
    let quiet = trend(120, |minute| (100_000 + 10 * (minute % 2), 9));
    assert_eq!(quiet.possible_leak(), None);

    let noisy = trend(120, |minute| (100_000 + 2_000 * (minute % 2), 9));
    assert!(noisy.leaks().is_empty());
    assert!(noisy.possible_leak().is_some());
}

#[test]
fn a_descriptor_that_stays_open_is_a_leak() {
    assert_eq!(
        trend(20, |minute| (1, 9 + usize::from(minute > 10))).leaks(),
        ["descriptors grew from 9 to 10"]
    );
    assert!(
        trend(20, |minute| (1, 9 + usize::from(minute == 20)))
            .leaks()
            .is_empty()
    );
}
