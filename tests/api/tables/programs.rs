//! Tests what an embedding program relies on with the default rules: that it is no worse off than
//! alone, that a drain waits for it, and that its copies do not go stale.

use std::collections::BTreeMap;

use futures_util::{FutureExt as _, StreamExt as _};
use phalanx::{
    Error, EventKind,
    lb::{Backend, BackendState, Change, Fleet, drain::DrainState, health::Health},
    state::{StateChange, StateType, Value, WriteOptions},
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{entry, fleets, list, order, secs};
use crate::support::{nodes::Weights, wait::Wait};

#[tokio::test(start_paused = true)]
async fn other_nodes_never_take_the_last_backend_of_a_named_pool() -> Result<(), Error> {
    let (nodes, fleets) = fleets(2).await;
    let names = list(&fleets[0], 3);
    fleets[0]
        .backends()
        .set("lone", Backend::at("127.0.0.1:9"))?;
    let in_use = |fleet: &Fleet| {
        names
            .iter()
            .filter(|name| fleet.takes_requests(name))
            .count()
    };
    let fail = |name| (0..4).for_each(|_| fleets[0].opened(name).failed());
    ["web-1", "web-2", "lone"].into_iter().for_each(fail);
    nodes
        .until("one is left", |_| {
            in_use(&fleets[1]) == 1 && !fleets[1].takes_requests("lone")
        })
        .await;
    fleets[0]
        .health()
        .report("web-3", Health::unhealthy("no route"))?;
    sleep(secs(1)).await;
    assert_eq!(
        [in_use(&fleets[0]), in_use(&fleets[1])],
        [0, 3],
        "each follows its own results"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_check_that_hangs_has_failed() -> Result<(), Error> {
    let (_nodes, fleets) = fleets(1).await;
    fleets[0]
        .health()
        .check_with("web-1", std::future::pending::<Result<(), String>>())
        .await?;
    assert!(fleets[0].view("web-1").why.contains("no answer within 30s"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_later_drain_waits_for_a_program_that_left_with_a_request_open() -> Result<(), Error> {
    let (nodes, fleets) = fleets(3).await;
    drop(fleets[1].opened("web-1"));
    let _download = fleets[2].opened("web-1");
    nodes[1].stop().await?;
    nodes[2].stop().await?;
    sleep(secs(1)).await;
    fleets[0].drains().start("web-1", order())?;
    sleep(secs(50)).await;
    assert_eq!(
        fleets[0].drains().status("web-1").waiting_for,
        [nodes[2].node_id()].into()
    );
    let view = fleets[0].drains().wait_drained("web-1", secs(20)).await?;
    assert_eq!(view.state, DrainState::Drained);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_disabled_backend_that_is_removed_is_never_announced_as_ready() -> Result<(), Error> {
    let (nodes, fleets) = fleets(2).await;
    let mut disabled = entry(1);
    disabled.disabled = Some("wrong release".into());
    fleets[0].backends().set("web-1", disabled)?;
    fleets
        .iter()
        .try_for_each(|fleet| fleet.health().report("web-1", Health::healthy()))?;
    nodes
        .until("both have reported", |_| {
            fleets[0].health().status("web-1").opinions.len() == 2
        })
        .await;
    let mut changes = fleets[0].changes();
    fleets[0].backends().remove("web-1")?;
    for fleet in &fleets {
        fleet.health().withdraw("web-1");
        sleep(secs(1)).await;
    }
    let heard: Vec<_> = std::iter::from_fn(|| changes.next().now_or_never()?).collect();
    assert!(
        matches!(heard[..], [Change::Changed { new: None, .. }]),
        "{heard:?}"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_records_does_not_cost_a_subscriber_a_death() -> Result<(), Error> {
    let mut nodes = TestCluster::start(3).await?;
    let mut events = nodes[0].events();
    for number in 0..1_100 {
        nodes[0].broadcast("sessions", format!("session-{number}"), "web-1")?;
    }
    nodes.crash(2);
    nodes
        .until("the death is known", |nodes| {
            nodes[0].is_dead(&nodes[2].node_id())
        })
        .await;
    let heard: Vec<_> = std::iter::from_fn(|| events.next().now_or_never()?)
        .map(|event| event.kind)
        .collect();
    assert!(heard.contains(&EventKind::Lagged) && heard.contains(&EventKind::NodeDead));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_provider_keeps_its_copy_if_the_node_restarts_alone() -> Result<(), Error> {
    let nodes = TestCluster::start(2).await?;
    let provider = Weights::at(&nodes[0]);
    nodes[1].broadcast("weights", "web-1", &1)?;
    nodes
        .until("it arrives", |nodes| {
            nodes[0].get(&"weights".into(), "web-1").is_some()
        })
        .await;
    let wait = Wait::begin();
    while provider.all().is_empty() {
        wait.block("the provider's thread has applied it");
    }
    nodes[1].stop().await?;
    nodes[0].stop().await?;
    nodes[0].start().await?;
    assert_eq!(nodes[0].wait_synced(secs(60)).await?.peers, 0);
    assert_eq!(provider.all().len(), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_value_is_written_as_it_is() -> Result<(), Error> {
    let nodes = TestCluster::start(1).await?;
    let bytes = serde_bytes::Bytes::new(&[1]);
    for value in [
        Value::encode(&100)?,
        Value::encode("a")?,
        Value::encode(&vec![7; 70_000])?,
    ] {
        let written = nodes[0]
            .broadcast("weights", "web-1", &&value)?
            .unwrap()
            .value;
        assert_eq!((&written, &written.decode::<Value>()?), (&value, &value));
        let of_earlier_release = Value::from_bytes(rmp_serde::to_vec(&value).unwrap())?;
        assert_eq!(of_earlier_release.decode::<Value>()?, value);
        assert_eq!(
            Value::encode(&Some(&value))?.decode::<Option<Value>>()?,
            Some(value)
        );
    }
    assert_eq!(
        Value::encode(bytes)?.as_bytes(),
        [0xc4, 1, 1],
        "other byte strings stay byte strings"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_write_that_the_provider_of_its_name_cannot_receive_is_refused() -> Result<(), Error> {
    let nodes = TestCluster::start(1).await?;
    let per_node = StateType::per_node("weights");
    Weights::of_type(&nodes[0], per_node.clone());
    let refusal = nodes[0]
        .broadcast("weights", "web-1", &1)
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("StateType::per_node(\"weights\")"),
        "{refusal}"
    );
    assert!(nodes[0].broadcast(&per_node, "web-1", &1)?.is_some());
    Weights::at(&nodes[0]);
    assert!(
        nodes[0].broadcast("weights", "web-1", &1)?.is_some(),
        "each kind has a provider"
    );
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_program_that_watches_its_own_order_does_not_wait_for_itself_for_ever()
    -> Result<(), Error> {
        let (nodes, fleets) = fleets(1).await;
        assert_eq!(fleets[0].view("web-1").state, BackendState::Ready);
        fleets[0].drains().start("web-1", order())?;
        let took = nodes
            .until("it is drained", |_| {
                fleets[0].view("web-1").state == BackendState::Drained
            })
            .await;
        assert!(took < secs(61));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn backends_that_nothing_has_any_more_are_forgotten() -> Result<(), Error> {
        let (_nodes, fleets) = fleets(1).await;
        let fleet = &fleets[0];
        for name in list(fleet, 20) {
            fleet.opened(&name).succeeded();
            fleet
                .health()
                .check_with(&name, async { Ok::<_, String>(()) })
                .await?;
            fleet.backends().remove(&name)?;
        }
        sleep(secs(70)).await;
        assert_eq!(fleet.names().len(), 0);
        let _download = fleet.opened("never-listed-1");
        drop(fleet.opened("never-listed-2"));
        sleep(secs(3_600)).await;
        assert_eq!(Vec::from_iter(fleet.names()), ["never-listed-1"]);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_waits_for_a_program_that_steers_by_the_views_and_for_no_standby()
    -> Result<(), Error> {
        let (nodes, fleets) = fleets(7).await;
        list(&fleets[0], 2);
        nodes
            .until("all have the list", |_| {
                fleets.iter().all(|fleet| fleet.entries().len() == 2)
            })
            .await;
        let _changes = fleets[1].changes();
        fleets[2].on_change(|_| {});
        assert_eq!(fleets[3].all().len(), 2);
        assert_eq!(fleets[4].view("web-1").state, BackendState::Ready);
        assert_eq!(fleets[5].view("web-2").state, BackendState::Ready);
        fleets[0].drains().start("web-1", order())?;
        assert_eq!(fleets[0].view("web-1").state, BackendState::Draining);
        sleep(secs(2)).await;
        assert_eq!(
            fleets[0].drains().status("web-1").waiting_for,
            (1..=4).map(|at| nodes[at].node_id()).collect()
        );
        for _ in 0..300 {
            assert_eq!(
                fleets[4].view("web-1").state,
                BackendState::Draining,
                "it keeps asking"
            );
            sleep(secs(1)).await;
        }
        fleets[4].drains().complete("web-1")?;
        fleets[0]
            .drains()
            .wait_drained("web-1", secs(1))
            .await
            .map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_and_a_provider_lose_the_records_that_vanished_while_their_node_was_stopped()
    -> Result<(), Error> {
        for is_crash in [false, true] {
            let mut nodes = TestCluster::start(3).await?;
            let provider = Weights::at(&nodes[2]);
            let mut changes = nodes[2].watch(&"weights".into());
            nodes[0].broadcast("weights", "kept", &1)?;
            nodes[0].broadcast("weights", "removed", &2)?;
            nodes[0].write(
                "weights",
                "expired",
                &3,
                WriteOptions::new().with_ttl(secs(30)),
            )?;
            nodes
                .until("it has all", |nodes| {
                    nodes[2].states(&"weights".into()).len() == 3
                })
                .await;
            if is_crash {
                nodes.crash(2);
            } else {
                nodes[2].stop().await?;
            }
            nodes[0].remove("weights", "removed")?;
            sleep(secs(600)).await;
            nodes.restart(2).await?;
            nodes[2].wait_synced(secs(60)).await?;
            let mut folded = BTreeMap::new();
            while let Some(Some(change)) = changes.next().now_or_never() {
                match change {
                    StateChange::Put { new, .. } => {
                        folded.insert(new.key, new.value.decode::<u32>()?)
                    }
                    StateChange::Removed { old } => folded.remove(&old.key),
                    other => panic!("{other:?}"),
                };
            }
            assert_eq!(
                (provider.all(), folded.len()),
                ([("kept".into(), 1)].into(), 1)
            );
        }
        Ok(())
    }
}
