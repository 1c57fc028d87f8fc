//! Measures a node whose key takes long to sign: how soon it is connected to all peers, whether
//! they doubt it, and the latency of its unsigned updates while signed ones keep the key busy. The
//! node has a single-threaded runtime.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::StreamExt;
use phalanx::{
    Cluster, NodeId,
    certs::{Authority, Identity, SignatureScheme, SigningKey},
};
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};

use crate::{Fallible, LIMIT, config};

const UPDATES: usize = 500;

struct SlowKey(rcgen::KeyPair, Duration);

impl SigningKey for SlowKey {
    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::EcdsaP256Sha256
    }

    fn sign(&self, message: &[u8]) -> Fallible<Vec<u8>> {
        std::thread::sleep(self.1);
        Ok(rcgen::SigningKey::sign(&self.0, message)?)
    }
}

/// Measures a node among `count` peers, whose key takes `delay` milliseconds for a signature.
pub(crate) fn run(count: u64, delay: u64) -> Fallible<()> {
    if count == 0 {
        return Err("there must be at least one peer".into());
    }
    for delay in [None, Some(Duration::from_millis(delay))] {
        let authority = Authority::generate("bench")?;
        let others = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let mut peers = Vec::new();
        for number in 0..count {
            let peer = node(
                authority.issue(&NodeId::new(format!("n{number}"))?)?,
                peers.first(),
            )?;
            others.block_on(peer.start())?;
            peers.push(peer);
        }
        others.block_on(peers[0].wait_synced(LIMIT))?;
        let mut identity = authority.issue(&NodeId::new("n3-measured")?)?;
        match delay {
            None => println!("key in memory"),
            Some(delay) => {
                println!("key of {delay:?}");
                identity = slowed(&identity, delay)?;
            }
        }
        let node = node(identity, peers.first())?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { timeout(LIMIT, measure(&node, &peers)).await })??;
    }
    Ok(())
}

fn slowed(identity: &Identity, delay: Duration) -> Fallible<Identity> {
    let dir = tempfile::tempdir()?;
    let files = identity.write_to(dir.path())?;
    let key = SlowKey(
        rcgen::KeyPair::from_pem(&std::fs::read_to_string(files.key)?)?,
        delay,
    );
    Ok(Identity::from_signing_key(
        &std::fs::read(files.ca)?,
        &std::fs::read(files.cert)?,
        Arc::new(key),
    )?)
}

fn node(identity: Identity, seed: Option<&Cluster>) -> Fallible<Cluster> {
    let mut config = config(identity, seed);
    config.sign_types = ["signed".into()].into();
    Ok(Cluster::new(config)?)
}

async fn measure(node: &Cluster, peers: &[Cluster]) -> Fallible<()> {
    let begun = Instant::now();
    node.start().await?;
    for key in 0..1_000 {
        node.broadcast("signed", key.to_string(), &key)?;
    }
    let is_connected = |peer: &Cluster| {
        peer.explain(&node.node_id())
            .is_some_and(|it| it.connection.is_some())
    };
    while !peers.iter().all(is_connected) {
        sleep(Duration::from_millis(10)).await;
    }
    println!(
        "  connected to {} peers after {:.1?}",
        peers.len(),
        begun.elapsed()
    );
    let mut watches: Vec<_> = peers
        .iter()
        .map(|peer| peer.watch(&"plain".into()))
        .collect();
    let mut times = Vec::new();
    for update in 0..UPDATES {
        let begun = Instant::now();
        node.broadcast("plain", "key", &update)?;
        for watch in &mut watches {
            watch.next().await;
        }
        times.push(begun.elapsed());
        sleep(Duration::from_millis(10)).await;
    }
    times.sort_unstable();
    let [median, high, longest] = [50, 99, 100].map(|percent| times[(UPDATES - 1) * percent / 100]);
    println!(
        "  an unsigned update to all: median {median:.2?}, 99 % {high:.2?}, longest {longest:.2?}"
    );
    let deaths: u64 = peers
        .iter()
        .chain([node])
        .map(|node| node.stats().gossip.counters.deaths)
        .sum();
    let own = node.stats().gossip.counters;
    println!(
        "  {} records signed, {} suspicions refuted, {deaths} deaths",
        own.records_signed, own.refutations
    );
    Ok(())
}
