//! Measures the cost of signed records: signing and verifying on one core, and update latency among
//! eight nodes and join time over loopback, with and without signatures. Also times a drain with
//! roles off and enforced. A record has a key of 16 bytes and a value of 32.

use std::time::{Duration, Instant};

use phalanx::lb::{
    Change,
    drain::{Drain, Drains},
};
use phalanx::{
    Cluster, NodeId, Sign,
    certs::{Authority, Grants, Roles},
    state::{StateType, SyncableState, Value},
};

use crate::{Fallible, LIMIT, config, until};

const OF: &str = "records";
const NODES: usize = 8;
const BATCH: usize = 10_000;

pub(crate) fn run(records: usize, updates: usize) -> Fallible<()> {
    if records == 0 || updates == 0 {
        return Err("there must be at least one record and one update".into());
    }
    primitives()?;
    for sign in [Sign::Claims, Sign::All] {
        let authority = Authority::generate("bench")?;
        spread(&authority, sign, updates)?;
        join(&authority, sign, records)?;
    }
    drain(updates)
}

/// Signs and verifies a record-sized message with the default curve and provider.
fn primitives() -> Fallible<()> {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let der = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der())?;
    let signing = provider.key_provider.load_private_key(der)?;
    let scheme = rustls::SignatureScheme::ECDSA_NISTP256_SHA256;
    let signer = signing
        .choose_scheme(&[scheme])
        .ok_or("the curve is P-256")?;
    let message = [7_u8; 160];
    let certificate = rcgen::CertificateParams::new(vec!["bench".into()])?.self_signed(&key)?;
    let leaf = webpki::EndEntityCert::try_from(certificate.der())?;
    let mapping = provider.signature_verification_algorithms.mapping;
    let algorithm = mapping
        .iter()
        .find(|(of, _)| *of == scheme)
        .ok_or("the curve is P-256")?
        .1[0];
    let signature = signer.sign(&message)?;
    let rate = |what: &str, mut work: Box<dyn FnMut() + '_>| {
        let mut best = 0.0_f64;
        for _ in 0..5 {
            let (begun, mut count) = (Instant::now(), 0_u32);
            while begun.elapsed() < Duration::from_millis(500) {
                work();
                count += 1;
            }
            best = best.max(f64::from(count) / begun.elapsed().as_secs_f64());
        }
        println!("{what}: {best:.0} a second on one core");
    };
    rate("signatures made", Box::new(|| drop(signer.sign(&message))));
    rate(
        "signatures checked",
        Box::new(|| drop(leaf.verify_signature(algorithm, &message, &signature))),
    );
    println!("a signature has {} bytes", signature.len());
    Ok(())
}

type Node = (tokio::runtime::Runtime, Cluster);

fn node(
    authority: &Authority,
    name: &str,
    seed: Option<&Cluster>,
    (sign, roles): (Sign, Roles),
) -> Fallible<Node> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let grants = if seed.is_none() {
        Grants::operator()
    } else {
        Grants::default()
    };
    let mut config = config(authority.issue_granted(&NodeId::new(name)?, &grants)?, seed);
    config.sign = sign;
    config.roles = roles;
    let cluster = Cluster::new(config)?;
    runtime.block_on(cluster.start())?;
    Ok((runtime, cluster))
}

/// Eight nodes in one process, all connected. The first is an operator.
fn fleet(authority: &Authority, settings: (Sign, Roles)) -> Fallible<Vec<Node>> {
    let mut fleet = vec![node(authority, "n0", None, settings)?];
    for number in 1..NODES {
        let seed = fleet[0].1.clone();
        fleet.push(node(
            authority,
            &format!("n{number}"),
            Some(&seed),
            settings,
        )?);
    }
    until("all see all", || {
        fleet.iter().all(|(_, node)| node.cluster_size() == NODES)
    })?;
    let linked = |(_, node): &Node| {
        let peers = fleet
            .iter()
            .map(|(_, peer)| peer.node_id())
            .filter(|peer| *peer != node.node_id());
        peers.into_iter().all(|peer| {
            node.explain(&peer)
                .is_some_and(|why| why.connection.is_some())
        })
    };
    until("all are connected", || fleet.iter().all(linked))?;
    Ok(fleet)
}

/// How long a drain takes until every node has obeyed it and the operator knows that. The two
/// clusters take turns.
fn drain(drains: usize) -> Fallible<()> {
    let mut clusters = Vec::new();
    for roles in [Roles::Off, Roles::Enforce] {
        let fleet = fleet(&Authority::generate("bench")?, (Sign::Claims, roles))?;
        let tables = fleet
            .iter()
            .map(|(_, node)| Drains::attach(node))
            .collect::<Result<Vec<_>, _>>()?;
        for ((runtime, node), table) in fleet.iter().zip(&tables) {
            runtime.block_on(node.wait_synced(LIMIT))?;
            let own = table.clone();
            let _ = table.on_change(move |change| {
                if let Change::Changed { key, old: None, .. } = change {
                    let _ = own.complete(key);
                }
            });
        }
        clusters.push((roles, fleet, tables, Vec::new()));
    }
    for number in 0..drains {
        for (_, fleet, tables, times) in &mut clusters {
            let (target, runtime, begun) = (format!("web-{number}"), &fleet[0].0, Instant::now());
            tables[0].start(&target, Drain::new("web", "bench", ""))?;
            runtime.block_on(tables[0].wait_drained(&target, LIMIT))?;
            times.push(begun.elapsed());
            tables[0].cancel(&target)?;
            // Let this drain's traffic end before the next.
            runtime.block_on(async { tokio::time::sleep(Duration::from_millis(30)).await });
        }
    }
    for (roles, _, _, times) in &mut clusters {
        times.sort_unstable();
        let at = |percent: usize| times[(times.len() - 1) * percent / 100];
        println!(
            "roles {roles}: a drain is confirmed by {NODES} nodes: median {:.2?}, 99 % {:.2?}",
            at(50),
            at(99)
        );
    }
    Ok(())
}

/// How long one small update takes to all nodes.
fn spread(authority: &Authority, sign: Sign, updates: usize) -> Fallible<()> {
    let fleet = fleet(authority, (sign, Roles::Off))?;
    let of = StateType::from(OF);
    let bytes = || {
        fleet
            .iter()
            .map(|(_, node)| node.stats().gossip.counters.bytes_sent)
            .sum::<u64>()
    };
    let before = bytes();
    let mut times = Vec::with_capacity(updates);
    for number in 0..updates {
        let key = format!("{number:016x}");
        let begun = Instant::now();
        fleet[number % NODES]
            .1
            .broadcast(of.clone(), key.as_str(), &format!("{number:031x}"))?;
        while fleet.iter().any(|(_, node)| node.get(&of, &key).is_none()) {
            if begun.elapsed() > LIMIT {
                return Err(format!("update {number} did not arrive").into());
            }
            std::thread::yield_now();
        }
        times.push(begun.elapsed());
        // Let this update's traffic end before the next.
        fleet[0]
            .0
            .block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
    }
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100];
    println!(
        "{sign:?}: one update to {NODES} nodes: median {:.2?}, 99 % {:.2?}, longest {:.2?}; {:.0} bytes sent in all for each",
        at(50),
        at(99),
        at(100),
        (bytes() - before) as f64 / updates as f64
    );
    Ok(())
}

/// How long a joiner takes to take over that many records.
fn join(authority: &Authority, sign: Sign, records: usize) -> Fallible<()> {
    let (runtime, seed) = node(authority, "seed", None, (sign, Roles::Off))?;
    let id = seed.node_id();
    for first in (0..records).step_by(BATCH) {
        let record = |number: usize| {
            let value = Value::encode(&format!("{number:031x}"))?; // 32 bytes with its header
            Ok(SyncableState::new(
                OF,
                format!("{number:016x}"),
                value,
                seed.next_version(),
                id.clone(),
            ))
        };
        let batch = (first..records.min(first + BATCH))
            .map(record)
            .collect::<Result<Vec<_>, phalanx::Error>>()?;
        runtime.block_on(seed.broadcast_many_flushed(batch, LIMIT))?;
    }
    until("the records are spread", || {
        seed.stats().gossip.counters.records_spread >= records as u64
    })?;
    let begun = Instant::now();
    let (_kept, joiner) = node(authority, "joiner", Some(&seed), (sign, Roles::Off))?;
    until("the joiner has the records", || {
        joiner.stats().gossip.counters.records_held >= records as u64
    })?;
    let took = begun.elapsed();
    let bytes = seed.stats().gossip.counters.sync_bytes_sent;
    println!(
        "{sign:?}: {records} records taken over in {took:.2?}, {:.0} a second, {:.1} bytes a record",
        records as f64 / took.as_secs_f64(),
        bytes as f64 / records as f64
    );
    Ok(())
}
