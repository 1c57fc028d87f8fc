//! Updates on long-distance and low-bandwidth links: their bytes, their latency, and the pings and
//! orders (small, urgent writes) beside them.

use super::{
    case::LinkCase,
    ms, on_paused_time,
    phases::{self, percentile, write_steadily},
    secs,
    test_bed::{ISOLATED_GROUP, TestBed, address_of},
};

async fn started(case: LinkCase) -> TestBed {
    let mut bed = TestBed::new(case);
    let violations = phases::start(&mut bed).await;
    assert!(violations.is_empty(), "{violations:?}");
    bed
}

/// The bytes that have entered the second zone since `before`, as a percentage of the values'
/// bytes.
fn percent_transferred(bed: &TestBed, before: &[usize]) -> usize {
    let transferred_bytes = bed.bytes_into_zones()[1] - before[1];
    transferred_bytes * 100 / bed.bytes_written
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_carries_a_transfer_is_not_replaced_for_a_late_ack() {
    let mut bed = started(LinkCase {
        zones: vec![1, 1],
        kbit: 256,
        ..LinkCase::baseline()
    })
    .await;
    let sender = bed.nodes[0].node_id();
    let receiver = bed.nodes[1].driver().run().unwrap().transport().unwrap();

    bed.write(0, (1, 250_000));
    receiver.path(&sender).unwrap(); // as for a late ping
    bed.run(ms(200)).await;
    receiver.redial(&sender, address_of(0));

    assert!(bed.run_until(secs(10), TestBed::has_all_writes).await);
    assert_eq!(bed.nodes[1].stats().net.dials_anew, 0);
}

#[tokio::test(start_paused = true)]
async fn orders_and_requests_overtake_a_bulk_transfer() {
    let mut bed = started(LinkCase {
        zones: vec![1, 1],
        kbit: 2_000,
        queue: 100,
        ..LinkCase::baseline()
    })
    .await;
    bed.nodes[1]
        .on_message("floor", |_, _| async { Ok("50%") })
        .unwrap();

    let bulk = bed.write(0, (24, 250_000));
    for _ in 0..5 {
        let order = bed.write_order(0);
        bed.run(secs(3)).await;
        assert!(bed.latency(order) < ms(2_500), "{:?}", bed.latency(order));

        let receiver = bed.nodes[1].node_id();
        let reply = bed.nodes[0].request(&receiver, "floor", "", ms(2_500));
        reply.await.unwrap();
    }

    assert!(!bed.has_arrived(bulk));
}

#[tokio::test(start_paused = true)]
async fn a_backlog_goes_to_another_relay_when_its_relay_falls_silent() {
    let mut bed = started(LinkCase {
        kbit: 1_000,
        ..LinkCase::baseline()
    })
    .await;

    bed.write(0, (20, 30_000));
    bed.run(secs(1)).await;

    let relay = [2, 3]
        .into_iter()
        .max_by_key(|node| bed.nodes[*node].stats().net.stream_messages_sent)
        .unwrap();
    bed.network.set_group(address_of(relay), ISOLATED_GROUP);

    let other_node = if relay == 2 { 3 } else { 2 };
    let has_all_records =
        |bed: &TestBed| bed.nodes[other_node].states(&super::routes()).len() == 20;
    assert!(bed.run_until(secs(15), has_all_records).await);
}

mod slow {
    use super::*;

    #[test]
    fn an_update_crosses_once_at_any_round_trip() {
        for round_trip in [20, 150, 300, 600].map(ms) {
            on_paused_time(async {
                let mut bed = started(LinkCase {
                    round_trip,
                    ..LinkCase::baseline()
                })
                .await;

                let before = bed.bytes_into_zones();
                let writes = write_steadily(&mut bed, 0, secs(10)).await;
                bed.run(secs(2)).await;

                let percent = percent_transferred(&bed, &before);
                assert!(
                    (100..=130).contains(&percent),
                    "{percent} % at {round_trip:?}"
                );
                assert!(percentile(&bed, &writes, 90) <= round_trip / 2 + ms(20));
            });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_used_link_recovers_from_a_burst() {
        let mut bed = started(LinkCase {
            kbit: 1_000,
            value_len: 6_000,
            ..LinkCase::baseline()
        })
        .await;

        let violations = phases::burst(&mut bed).await;
        assert!(violations.is_empty(), "{violations:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_megabyte_crosses_a_low_bandwidth_link_once_and_causes_no_false_death() {
        let mut bed = started(LinkCase {
            zones: vec![2, 1],
            kbit: 256,
            ..LinkCase::baseline()
        })
        .await;

        let before = bed.bytes_into_zones();
        bed.write(0, (4, 250_000));
        let has_arrived = bed.run_until(secs(45), TestBed::has_all_writes).await;
        bed.run(secs(20)).await;

        assert_eq!(bed.deaths, []);
        assert!(bed.suspicions <= 10, "{} suspicions", bed.suspicions);
        let percent = percent_transferred(&bed, &before);
        assert!(has_arrived, "{percent} %");
        assert!(percent <= 130, "{percent} %");
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_overtakes_a_flood_of_small_writes() {
        let mut bed = started(LinkCase {
            zones: vec![1, 1],
            kbit: 256,
            ..LinkCase::baseline()
        })
        .await;

        for _ in 0..300 {
            bed.write(0, (1, 700));
            tokio::time::sleep(ms(2)).await;
        }
        let order = bed.write_order(0);

        assert!(bed.run_until(secs(15), TestBed::has_all_writes).await);
        assert!(bed.latency(order) < secs(3), "{:?}", bed.latency(order));
    }
}
