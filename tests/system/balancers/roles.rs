//! A plain member tries every order against real balancers under traffic, with roles enforced. No
//! balancer may change.

use std::{fs, time::Instant};

use bytes::Bytes;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::Value;

use crate::{
    abuse::{
        peer::{Mask, Peer, read_frame, wall_ms},
        wire,
    },
    support::{
        agents::Agent,
        balancers::{
            http::{Backend, Load},
            relays::HIDDEN,
            site::{FRA, LON, OPERATOR, Site, all_balancers},
        },
        mint::Certificate,
        wait::until,
    },
};

const BYGONE: u8 = 36;
const ANEW: u8 = 37;
const OVERRULE: u8 = 172;
const GUARDED: [&str; 3] = ["backend", "drain", "lb-limit-rule"];

/// Sequence number, key, version, timestamp, deleted, time to live, value and proof.
type SignedRecord = (u64, String, u64, u64, bool, Option<u64>, Bytes, Bytes);
/// Type, source, epoch, records and carried dots.
type SignedBatch = (
    (String, bool),
    String,
    u64,
    Vec<SignedRecord>,
    Vec<(u64, u64)>,
);

/// Starts the agent of a plain member, which its thief configures at will.
async fn plain_member(site: &Site, name: &str, roles: &str) -> Agent {
    let (port, seed) = (site.network.add("dmz").await, &site.agents[FRA].address);
    let settings = format!(
        "bind-port = {port}\nadvertise-address = '127.0.0.1:{port}'\nroles = '{roles}'\nseeds = ['{seed}']"
    );
    site.desk.configure(name, &settings, "");
    let file = site.desk.path(&format!("{name}.toml"));
    fs::write(
        &file,
        fs::read_to_string(&file)
            .unwrap()
            .replacen("127.0.0.1", HIDDEN, 1),
    )
    .unwrap();
    let agent = site.desk.start_configured(name).await;
    until("it has the orders", || {
        site.desk
            .run(&agent, &["backends", "--json"], "")
            .out
            .contains("kernel")
    })
    .await;
    agent
}

/// Joins an agent with a plain member's certificate, and without the library.
async fn malicious_peer(site: &Site, agent: usize, name: &str) -> Peer {
    site.desk.configure(name, "", "");
    let [pem, key] = ["cert", "key"]
        .map(|file| fs::read_to_string(site.desk.path(&format!("{name}/{file}.pem"))).unwrap());
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes())
        .map(Result::unwrap)
        .collect();
    let port = site.network.add("dmz").await;
    let socket = std::net::UdpSocket::bind((HIDDEN, port)).unwrap();
    let mut mask = Mask::on(
        socket,
        name,
        Certificate {
            chain,
            key: rcgen::KeyPair::from_pem(&key).unwrap(),
            pem,
        },
    );
    mask.cluster = "edge".into();
    mask.listen = ([127, 0, 0, 1], port).into();
    mask.join(site.agents[agent].address.parse().unwrap()).await
}

/// Runs a push-pull that asks for all orders, and has these parts as its delta. Returns the agent's
/// batches.
async fn push_pull(peer: &Peer, parts: &[Vec<u8>]) -> Vec<SignedBatch> {
    let (types, none) = (GUARDED.map(|name| (name, false)), [0_u8; 0]);
    let open = wire::part(wire::OPEN, &(0, 0, types.map(|of| (of, 1)), none));
    let wants = wire::part(
        wire::WANTS,
        &(
            types, [1; 3], types, none, none, none, none, None::<u8>, true,
        ),
    );
    let all = [&[open, wants], parts, &[wire::raw_part(wire::DONE, &[])]].concat();
    let frames: Vec<u8> = all
        .into_iter()
        .flat_map(|part| wire::frame(&wire::packet(&[part])))
        .collect();
    // An agent that serves two others refuses the stream.
    for _ in 0..1_000 {
        let ((_send, mut recv), mut batches) =
            (peer.stream(wire::EXCHANGE, &frames).await, Vec::new());
        while let Some(frame) = read_frame(&mut recv).await {
            for (kind, body) in wire::parts(&frame) {
                match kind {
                    wire::RECORDS => batches.push(wire::decode(&body)),
                    wire::DONE => {
                        while read_frame(&mut recv).await.is_some() {}
                        return batches;
                    }
                    _ => {}
                }
            }
        }
        peer.settle().await;
    }
    panic!("the agent refuses every push-pull");
}

/// The operator's batch as it was, with another value, as a deletion, without its signature, and as
/// superseded.
fn abuses_of(batch: &SignedBatch, address: &str) -> Vec<SignedBatch> {
    let changed = |change: &dyn Fn(&mut SignedRecord)| {
        let mut batch = batch.clone();
        for record in &mut batch.3 {
            record.0 += 100;
            record.2 = wire::version_bound(wall_ms()) >> 8;
            change(record);
        }
        batch
    };
    vec![
        batch.clone(),
        changed(&|record| record.6 = wire::encode(&address).into()),
        changed(&|record| (record.4, record.6) = (true, Bytes::new())),
        changed(&|record| (record.6, record.7) = (wire::encode(&address).into(), Bytes::new())),
        (
            batch.0.clone(),
            batch.1.clone(),
            batch.2,
            Vec::new(),
            vec![(1, 1 << 40)],
        ),
    ]
}

async fn abuse(peer: &Peer, captured: &[SignedBatch], address: &str) {
    let (mut messages, mut delta) = (Vec::new(), Vec::new());
    for (number, batch) in (1..).zip(captured.iter().flat_map(|batch| abuses_of(batch, address))) {
        let part = wire::part(wire::RECORDS, &batch);
        let parts = std::slice::from_ref(&part);
        messages.extend([
            wire::packet(parts),
            wire::spread(1 << 20 | number, &batch.1, batch.2, parts),
        ]);
        delta.extend([part, wire::part(ANEW, &batch)]);
    }
    push_pull(peer, &delta).await;
    // In a push-pull of its own, since a refused record voids the deletions of its type.
    for (of, source, epoch, ..) in captured {
        let dots = (of, source, epoch, [(1, 1_u64 << 40)]);
        messages.push(wire::message(OVERRULE, &dots));
        push_pull(
            peer,
            &[
                wire::part(BYGONE, &([dots],)),
                wire::part(wire::COVERS, &([dots], [1_u64 << 40])),
            ],
        )
        .await;
    }
    let frames: Vec<u8> = messages
        .iter()
        .flat_map(|message| wire::frame(message))
        .collect();
    let _stream = peer.stream(wire::MESSAGES, &frames).await;
    peer.settle().await;
}

/// The records of the guarded types at both agents with balancers, without their ages.
fn state(site: &Site) -> [[Value; 3]; 2] {
    [FRA, LON].map(|agent| {
        GUARDED.map(|of| {
            let mut records = site.desk.json(&site.agents[agent], &["get", of])["records"].take();
            for record in records.as_array_mut().unwrap() {
                record["age"].take();
            }
            records
        })
    })
}

fn counter(site: &Site, agent: usize, name: &str) -> u64 {
    site.desk.json(&site.agents[agent], &["stats"])["stats"]["gossip"][name]
        .as_u64()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_order_of_a_plain_member_changes_a_balancer() {
    let Some(site) = Site::start_enforcing(&all_balancers()).await else {
        return;
    };
    let ([first, second, drained], thief) = (&site.backends, Backend::start("thief").await);
    let address = thief.address.to_string();
    site.order(&["limits", "set", "api", "api/*", "100/s"]);

    // The peer captures orders that the operator then takes back.
    site.order(&["drain", "web-2"]);
    site.order(&["disable", "web-2"]);
    let spy = malicious_peer(&site, OPERATOR, "spy").await;
    let mut captured = push_pull(&spy, &[]).await;
    site.order(&["enable", "web-2"]);
    site.undrain(second).await;
    site.order(&["drain", "web-3", "--why", "kernel update"]);
    site.none_uses(drained).await;
    captured.extend(push_pull(&spy, &[]).await);
    assert_eq!(captured.len(), 2 * GUARDED.len());
    // From before the balancers had their backends.
    site.load.iter().for_each(|load| drop(load.faults()));
    let (before, since) = (state(&site), Instant::now());

    let quoted_address = format!("{address:?}");
    let orders: [&[&str]; 13] = [
        &["undrain", "web-3"],
        &["backends", "add", "web-1", &address, "--pool", "web"],
        &["backends", "add", "web-9", &address, "--pool", "web"],
        &["drain", "web-1", "--for", "1h", "--below-floor", "--force"],
        &["weight", "web-2", "0", "--below-floor", "--force"],
        &["disable", "web-2", "--below-floor", "--force"],
        &["enable", "web-2"],
        &["backends", "remove", "web-1", "--below-floor"],
        &["limits", "set", "all", "*", "1/h"],
        &["limits", "remove", "api"],
        &["set", "--json", "backend", "web-2", &quoted_address],
        &[
            "set",
            "--json",
            "drain",
            "web-2",
            r#"{"proxy_name": "web"}"#,
        ],
        &["remove", "backend", "web-2"],
    ];
    // With `report` the member signs its orders, and with `off` it does not.
    for roles in ["enforce", "report", "off"] {
        let mut member = plain_member(&site, &format!("dmz-{roles}"), roles).await;
        let refused = [FRA, LON].map(|agent| counter(&site, agent, "orders_refused"));
        until("it knows who enforces", || {
            site.desk
                .ok(&member, &["roles"])
                .matches(" enforce ")
                .count()
                >= 3
        })
        .await;
        for order in orders {
            let outcome = site.desk.run(&member, order, "");
            // Its own agent refuses the orders, but writes raw records.
            let is_written = roles != "enforce" && ["set", "remove"].contains(&order[0]);
            assert_eq!(
                outcome.code == Some(0),
                is_written,
                "{roles}: {order:?}: {}",
                outcome.err
            );
            assert_eq!(
                outcome.err.contains("at an operator: operator"),
                roles == "enforce",
                "{}",
                outcome.err
            );
        }
        for agent in [FRA, LON].into_iter().filter(|_| roles != "enforce") {
            until("the orders are refused", || {
                counter(&site, agent, "orders_refused") >= refused[agent] + 3
            })
            .await;
        }
        member.signal("TERM");
        member.ended().await;
    }
    for (agent, name) in [(FRA, "peer-1"), (LON, "peer-2"), (OPERATOR, "peer-3")] {
        let peer = malicious_peer(&site, agent, name).await;
        abuse(&peer, &captured, &address).await;
        until("the peer is named", || {
            site.desk
                .log(&site.agents[agent].name)
                .lines()
                .any(|line| line.contains(name) && line.contains("signature"))
        })
        .await;
        assert!(peer.is_open(), "the agent has read all of it");
    }

    site.is_unused(drained, since, "while a plain member gave orders")
        .await;
    site.all_use(first).await;
    site.all_use(second).await;
    assert_eq!((state(&site), thief.requests()), (before, 0));
    assert_eq!(
        [FRA, LON].map(|agent| counter(&site, agent, "records_bygone")),
        [0; 2]
    );
    assert_eq!(
        site.load.iter().flat_map(Load::faults).collect::<Vec<_>>(),
        [""; 0]
    );
    site.undrain(drained).await; // the false coverage hides no later order
}
