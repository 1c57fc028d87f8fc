//! Direct messages on real sockets: delivery, answers, refusals and isolation.

use std::{
    assert_matches,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all};
use phalanx::{Cluster, DirectFault, Error, state::Value};

use crate::support::{
    nodes::{authority, fleet, id, node, started, still_serves, text},
    wait::until,
};

/// A generous limit for things that must happen.
const SOON: Duration = Duration::from_secs(30);

fn fault<T: std::fmt::Debug>(result: Result<T, Error>) -> DirectFault {
    match result {
        Err(Error::Direct { fault, .. }) => fault,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_request_is_answered_and_the_sender_is_whom_its_certificate_names() {
    let fleet = fleet(&authority(), 3).await;
    for node in &fleet {
        let me = node.node_id();
        node.on_message("who", move |from, bytes| {
            let me = me.clone();
            async move {
                Ok(format!(
                    "{me} heard {} of {from}",
                    String::from_utf8(bytes.to_vec())?
                ))
            }
        })
        .unwrap();
    }
    for (from, to) in [(0, 1), (1, 0), (2, 1), (1, 1)] {
        let (from, to) = (&fleet[from], fleet[to].node_id());
        let answer = from.request(&to, "who", "hello", SOON).await.unwrap();
        assert_eq!(answer, format!("{to} heard hello of {}", from.node_id()));
    }
    let error = fault(fleet[0].request(&id("n1"), "who", vec![0xff], SOON).await);
    assert!(
        matches!(&error, DirectFault::Failed { reason } if reason.contains("invalid utf-8")),
        "{error}"
    );
    assert!(error.may_have_arrived());
}

#[tokio::test]
async fn each_refusal_has_its_own_fault() {
    let authority = authority();
    let fleet = fleet(&authority, 3).await;
    let (a, to) = (&fleet[0], id("n1"));
    assert_eq!(
        fault(a.send(&id("nobody"), "x", "").await),
        DirectFault::UnknownNode
    );
    assert_eq!(fault(a.send(&to, "x", "").await), DirectFault::NoHandler);
    assert_eq!(
        fault(a.send(&a.node_id(), "x", "").await),
        DirectFault::NoHandler
    );
    assert_eq!(fleet[1].stats().net.directs_refused, 1);
    fleet[2].stop().await.unwrap();
    until("it has left", || !a.is_alive(&id("n2"))).await;
    let left = fault(a.send(&id("n2"), "x", "").await);
    assert_eq!(
        left.to_string(),
        "the node is left; send only to alive nodes"
    );
    for name in ["", "a\nb", &"x".repeat(65)] {
        assert!(
            matches!(
                a.send(&to, name, "").await,
                Err(Error::InvalidChannel { .. })
            ),
            "{name:?}"
        );
        assert!(
            matches!(a.messages(name), Err(Error::InvalidChannel { .. })),
            "{name:?}"
        );
    }
    let large = a
        .send(&to, "x", vec![0; (1 << 20) + 1])
        .await
        .unwrap_err()
        .to_string();
    assert_eq!(
        large,
        "length of a direct message in bytes: 1048577 is over the limit of 1048576"
    );
    assert_matches!(fleet[2].send(&to, "x", "").await, Err(Error::NotRunning));
    let _silent = fleet[1].messages("silent").unwrap();
    let limit = Duration::from_millis(200);
    let late = fault(a.request(&to, "silent", "", limit).await);
    assert_eq!(
        late,
        DirectFault::TimedOut {
            limit,
            may_have_arrived: true
        }
    );
}

#[tokio::test]
async fn the_largest_message_and_answer_pass_and_a_larger_answer_is_a_fault() {
    let fleet = fleet(&authority(), 2).await;
    fleet[1]
        .on_message("echo", |_, bytes| async move {
            Ok([&bytes[..], &bytes[..1]].concat())
        })
        .unwrap();
    let largest = vec![7; 1 << 20];
    let answer = fleet[0]
        .request(&id("n1"), "echo", largest[1..].to_vec(), SOON)
        .await
        .unwrap();
    assert!(answer == largest);
    let error = fault(fleet[0].request(&id("n1"), "echo", largest, SOON).await).to_string();
    assert_eq!(
        error,
        "its handler failed: its answer has 1048577 bytes; the limit is 1048576"
    );
}

#[tokio::test]
async fn a_channel_has_one_reader_and_its_place_is_free_again_afterwards() {
    let fleet = fleet(&authority(), 2).await;
    let (a, b, to) = (&fleet[0], &fleet[1], id("n1"));
    let first = b.on_message("x", |_, _| async { Ok("first") }).unwrap();
    let error = b.messages("x").unwrap_err().to_string();
    assert_eq!(
        error,
        "channel \"x\" has a handler or a reader already; unsubscribe or drop that one first"
    );
    assert!(b.on_message("x", |_, _| async { Ok("second") }).is_err());
    assert_eq!(a.request(&to, "x", "", SOON).await.unwrap(), "first");
    first.unsubscribe();
    let mut second = Some(b.messages("x").unwrap());
    // What still waits when a reader goes is refused as if there had been none.
    let waiting = a.request(&to, "x", "", SOON);
    let drops = async {
        until("it waits", || b.stats().net.directs_received >= 2).await;
        drop(second.take());
    };
    let (answer, ()) = tokio::join!(waiting, drops);
    assert_eq!(fault(answer), DirectFault::NoHandler);
}

#[tokio::test]
async fn a_reader_takes_messages_one_by_one_and_may_refuse() {
    let fleet = fleet(&authority(), 2).await;
    let (a, to) = (&fleet[0], id("n1"));
    let mut messages = fleet[1].messages("jobs").unwrap();
    a.send(&to, "jobs", "one").await.unwrap();
    let one = messages.next().await.unwrap();
    assert_eq!(
        (one.from(), &one.bytes()[..], one.wants_answer()),
        (&id("n0"), &b"one"[..], false)
    );
    one.answer("nobody reads this");
    let serve = async {
        messages.next().await.unwrap().answer("done");
        messages.next().await.unwrap().refuse("not today\n");
        drop(messages.next().await.unwrap());
        // Given up by its sender, it says so.
        let given_up = messages.next().await.unwrap();
        until("nobody waits any more", || !given_up.wants_answer()).await;
    };
    let ask = async {
        assert_eq!(a.request(&to, "jobs", "", SOON).await.unwrap(), "done");
        let refused = fault(a.request(&to, "jobs", "", SOON).await).to_string();
        assert_eq!(refused, "its handler failed: not today\\n");
        let dropped = fault(a.request(&to, "jobs", "", SOON).await).to_string();
        assert_eq!(dropped, "its handler failed: it ended without an answer");
        let limit = Duration::from_millis(100);
        fault(a.request(&to, "jobs", "", limit).await);
    };
    tokio::join!(serve, ask);
}

#[tokio::test]
async fn values_round_trip_and_mismatches_are_reported() {
    let fleet = fleet(&authority(), 2).await;
    let (a, to) = (&fleet[0], id("n1"));
    fleet[1]
        .on_value("sum", |_, numbers: Vec<u64>| async move {
            Ok(numbers.iter().sum::<u64>())
        })
        .unwrap();
    assert_eq!(
        a.request_value::<u64>(&to, "sum", &[1, 2, 3], SOON)
            .await
            .unwrap(),
        6
    );
    assert_matches!(
        a.request_value::<String>(&to, "sum", &[1], SOON).await,
        Err(Error::Decode { .. })
    );
    let refused = fault(a.request_value::<u64>(&to, "sum", "text", SOON).await).to_string();
    assert!(
        refused.contains("does not decode into the type asked for"),
        "{refused}"
    );
    let malformed = fault(a.request(&to, "sum", vec![0xc1], SOON).await).to_string();
    assert!(malformed.contains("0xc1 is reserved"), "{malformed}");

    let mut messages = fleet[1].messages("plain").unwrap();
    a.send_value(&to, "plain", &("x", 7)).await.unwrap();
    let message = messages.next().await.unwrap();
    let value: (String, u8) = Value::from_bytes(message.bytes().clone())
        .unwrap()
        .decode()
        .unwrap();
    assert_eq!(value, ("x".into(), 7));
}

#[tokio::test]
async fn a_handler_that_panics_or_blocks_harms_no_one_else() {
    let fleet = fleet(&authority(), 2).await;
    let (a, b, to) = (&fleet[0], &fleet[1], id("n1"));
    b.on_message("panics", |_, bytes| async move {
        assert!(!bytes.is_empty(), "an empty message");
        Ok("fine")
    })
    .unwrap();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    b.on_message("blocks", move |_, _| {
        let _ = released.lock().unwrap().recv_timeout(SOON);
        async { Ok("") }
    })
    .unwrap();
    let blocked = a.request(&to, "blocks", "", SOON);
    let others = async {
        let panicked = fault(a.request(&to, "panics", "", SOON).await);
        assert_eq!(
            panicked,
            DirectFault::Failed {
                reason: "it ended without an answer".into()
            }
        );
        assert_eq!(a.request(&to, "panics", "x", SOON).await.unwrap(), "fine");
        until("it is counted", || b.stats().handler_panics == 1).await;
        a.broadcast("routes", "x", "y").unwrap();
        until("state arrives", || text(b, &"routes".into(), "x").is_some()).await;
        release.send(()).unwrap();
    };
    let (answer, ()) = tokio::join!(blocked, others);
    answer.unwrap();
}

#[tokio::test]
async fn a_full_handler_reports_busy_and_nothing_is_handled_twice() {
    let fleet = fleet(&authority(), 2).await;
    let (a, b, to) = (&fleet[0], &fleet[1], id("n1"));
    let mut messages = b.messages("slow").unwrap();
    let sends = (0..400_u32).map(|n| a.send(&to, "slow", n.to_be_bytes().to_vec()));
    let results = join_all(sends).await;
    let taken: Vec<u32> = (0..)
        .zip(&results)
        .filter(|(_, result)| result.is_ok())
        .map(|(n, _)| n)
        .collect();
    assert_eq!(taken.len(), 256, "of each peer so many may wait");
    for result in results.into_iter().filter(Result::is_err) {
        assert_eq!(fault(result), DirectFault::Busy);
    }
    assert_eq!(b.stats().net.directs_refused, 144);
    let mut seen = Vec::new();
    while seen.len() < taken.len() {
        let message = messages.next().await.unwrap();
        seen.push(u32::from_be_bytes(message.bytes()[..].try_into().unwrap()));
    }
    seen.sort_unstable();
    assert_eq!(seen, taken);
    a.send(&to, "slow", "there is room again").await.unwrap();
    // By bytes: four of the largest.
    let large = Bytes::from(vec![0; 1 << 20]);
    drop(messages);
    let _messages = b.messages("large").unwrap();
    let sends = (0..6).map(|_| a.send(&to, "large", large.clone()));
    assert_eq!(join_all(sends).await.into_iter().flatten().count(), 4);
}

#[tokio::test]
async fn a_message_dials_a_connection_and_reports_its_loss() {
    let authority = authority();
    let mut config = node(&authority, "a", &[]);
    config.max_connections = 1; // so that the others are dialled on demand only
    let a = started(config.clone()).await;
    let others: Vec<Cluster> = join_all(["b", "c", "d"].map(|name| {
        let config = node(&authority, name, &[&a]);
        async move { started(config).await }
    }))
    .await;
    until("all are known", || a.cluster_size() == 4).await;
    for other in &others {
        let mut messages = other.messages("x").unwrap();
        // With room for one, a connection may give way to another at any time: then it is for the
        // program to try again.
        while let Err(error) = a.send(&other.node_id(), "x", "").await {
            assert_matches!(fault::<()>(Err(error)), DirectFault::Lost { .. });
        }
        assert_eq!(messages.next().await.unwrap().from(), &id("a"));
    }

    // Otherwise their connections could displace the one that carries the request, before that
    // arrives.
    for other in &others[1..] {
        other.stop().await.unwrap();
    }
    until("only b is left", || a.cluster_size() == 2).await;
    let messages = others[0].messages("gone").unwrap();
    let (gone, before) = (id("b"), others[0].stats().net.directs_received);
    let asked = a.request(&gone, "gone", "", SOON);
    let crash = async {
        until("it has the message", || {
            others[0].stats().net.directs_received > before
        })
        .await;
        others[0].stop().await.unwrap();
    };
    let (lost, ()) = tokio::join!(asked, crash);
    assert_eq!(
        fault(lost),
        DirectFault::Lost {
            may_have_arrived: true
        }
    );
    drop(messages);
    still_serves(&a, &authority, "e").await;
}

#[tokio::test]
async fn handlers_stay_through_a_restart() {
    let fleet = fleet(&authority(), 2).await;
    fleet[1]
        .on_message("x", |_, _| async { Ok("here") })
        .unwrap();
    fleet[1].stop().await.unwrap();
    fleet[1].start().await.unwrap();
    until("it is back", || fleet[0].is_alive(&id("n1"))).await;
    assert_eq!(
        fleet[0].request(&id("n1"), "x", "", SOON).await.unwrap(),
        "here"
    );
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn many_requests_at_once_are_all_answered_and_state_goes_on() {
        let fleet = fleet(&authority(), 2).await;
        let (a, b, to) = (&fleet[0], &fleet[1], &id("n1"));
        let most = Arc::new((AtomicUsize::new(0), AtomicUsize::new(0)));
        let counted = Arc::clone(&most);
        b.on_message("work", move |_, bytes| {
            let counted = Arc::clone(&counted);
            async move {
                let running = counted.0.fetch_add(1, SeqCst) + 1;
                counted.1.fetch_max(running, SeqCst);
                tokio::task::yield_now().await;
                counted.0.fetch_sub(1, SeqCst);
                Ok(bytes)
            }
        })
        .unwrap();
        let asks = (0..1_000_u32).map(|n| async move {
            let body = n.to_be_bytes().repeat(2_000);
            assert!(
                a.request(to, "work", body.clone(), SOON).await.unwrap() == body,
                "{n}"
            );
        });
        let writes = async {
            for n in 0..20 {
                a.broadcast("routes", "x", &n).unwrap();
                until("state arrives", || {
                    b.get(&"routes".into(), "x")
                        .is_some_and(|r| r.value.decode::<i32>().unwrap() == n)
                })
                .await;
            }
        };
        tokio::join!(join_all(asks), writes);
        assert!((1..=64).contains(&most.1.load(SeqCst)));
    }
}
