//! `chitchat`: digests and differences on a tick, over UDP, as each node's own keys. It has no
//! encryption.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
    spawn_chitchat, transport::UdpTransport,
};
use tokio::runtime::Handle;

use super::{Node, Observer, Reporting, Setup, key, value};
use crate::Failure;

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let gossip_interval = setup.system.gossip_interval();
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(setup.name(), 0, setup.address()),
        cluster_id: "peers".into(),
        gossip_interval,
        listen_addr: setup.address(),
        seed_nodes: setup.seed().iter().map(ToString::to_string).collect(),
        // Five rounds, as its defaults have it at a round a second.
        failure_detector_config: FailureDetectorConfig {
            initial_interval: gossip_interval * 5,
            ..FailureDetectorConfig::default()
        },
        marked_for_deletion_grace_period: Duration::from_hours(1),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    };
    let node = spawn_chitchat(config, Vec::new(), &UdpTransport).await?;
    let own = node.chitchat_id().clone();
    let mut living = node
        .with_chitchat(|chitchat| chitchat.live_nodes_watcher())
        .await;
    if setup.reporting != Reporting::Off {
        let observer = observer.clone();
        let listener = move |event: chitchat::KeyChangeEvent<'_>| {
            if *event.node != own {
                observer.update(event.key);
            }
        };
        let mut listener = Some(listener);
        node.with_chitchat(|chitchat| {
            listener
                .take()
                .map(|listener| chitchat.subscribe_event("", listener).forever())
        })
        .await;
    }
    tokio::spawn(async move {
        let mut before = BTreeSet::new();
        while living.changed().await.is_ok() {
            let now: BTreeSet<_> = living.borrow_and_update().keys().cloned().collect();
            before
                .difference(&now)
                .for_each(|gone: &ChitchatId| observer.death(&gone.node_id));
            before = now;
        }
    });
    Ok(Box::new(Started {
        node,
        runtime: Handle::current(),
    }))
}

struct Started {
    node: ChitchatHandle,
    runtime: Handle,
}

impl Node for Started {
    fn sees(&self) -> usize {
        self.runtime.block_on(
            self.node
                .with_chitchat(|chitchat| chitchat.live_nodes().count()),
        )
    }

    fn write(&self, updates: Range<u64>) {
        self.load(updates, 0);
    }

    fn load(&self, updates: Range<u64>, changed: u64) {
        self.runtime.block_on(self.node.with_chitchat(|chitchat| {
            let state = chitchat.self_node_state();
            updates
                .clone()
                .for_each(|update| state.set(key(update), value(update, changed)));
        }));
    }

    fn holds(&self) -> usize {
        self.runtime.block_on(self.node.with_chitchat(|chitchat| {
            chitchat
                .node_states()
                .values()
                .map(chitchat::NodeState::num_key_values)
                .sum()
        }))
    }
}
