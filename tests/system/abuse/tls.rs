//! TLS and certificate cases that need a bare peer. See also `tests/api/strangers.rs` and
//! `tests/api/security.rs`.

use std::{sync::Arc, time::Duration};

use rustls::client::Resumption;

use phalanx::EventKind;

use crate::{
    abuse::{
        peer::{ALPN, Mask, wall_ms},
        wire::{self, message},
        world::{World, name},
    },
    support::{
        lines::Lines,
        mint::{client, knock},
        nodes::{authority, config, fleet, id, started},
        wait::until,
    },
};

/// The log's reason for refusing a certificate that is not currently valid.
async fn logged(change: fn(&mut rcgen::CertificateParams)) -> String {
    let (lines, _kept) = Lines::keep();
    let world = World::new().await;
    let shown = world.mint.certificate(&name("a-stranger"), change);
    let (code, _, reason) = knock(world.door(), Some(&shown), ALPN).await;
    assert_eq!(code, 0x12d, "{reason}");
    let refused = || lines.with(&["connection refused", "certificate_expired"]);
    until("it is logged", || !refused().is_empty()).await;
    world.is_unharmed().await;
    refused().remove(0)
}

#[tokio::test]
async fn b03_the_log_says_since_when_a_certificate_has_expired() {
    let line = logged(|leaf| leaf.not_after = rcgen::date_time_ymd(2024, 1, 1)).await;
    assert!(
        line.contains("not valid after 1704067200") && line.contains("seconds ago"),
        "{line}"
    );
}

#[tokio::test]
async fn b04_the_log_names_both_clocks_where_a_certificate_is_not_valid_yet() {
    let line = logged(|leaf| leaf.not_before = rcgen::date_time_ymd(2090, 1, 1)).await;
    let now = (wall_ms() / 1_000).to_string();
    assert!(
        line.contains(&format!("verification time {}", &now[..7])),
        "{line}"
    );
    assert!(line.contains("not valid before 3786912000"), "{line}");
}

#[tokio::test]
async fn b05_a_revoked_certificate_is_refused_whoever_dials() {
    let ours = authority();
    let fleet = fleet(&ours, 2).await;
    let bad = ours.issue(&id("bad")).unwrap();
    ours.revoke(&bad).unwrap();
    let warned = ours
        .issue(&id("n0"))
        .unwrap()
        .with_crl_pem(&ours.crl_pem())
        .unwrap();
    fleet[0].reload_identity(warned).unwrap();
    let revoked = started(config(bad, &[])).await;
    let refused = || {
        fleet[0]
            .stats()
            .net
            .refused
            .get("certificate_revoked")
            .copied()
            .unwrap_or(0)
    };
    let address = |of: &phalanx::Cluster| [of.local_node().address.to_string()];
    assert_eq!(revoked.join(&address(&fleet[0])).await.unwrap(), 0);
    until("it was refused at the door", || refused() == 1).await;
    assert_eq!(fleet[0].join(&address(&revoked)).await.unwrap(), 0);
    assert_eq!(refused(), 2, "and where it listens");
    assert!(!fleet[0].all_nodes().contains_key(&id("bad")));
    assert!(fleet[0].is_alive(&id("n1")) && fleet[1].is_alive(&id("n0")));
}

#[tokio::test]
async fn b08_a_certificate_without_exactly_one_good_name_is_refused() {
    let world = World::new().await;
    let long = format!("spiffe://test/node/{}", "x".repeat(129));
    let names = [
        "spiffe://test/node/",
        "spiffe://test/node/a/b",
        "spiffe://test/node/.",
        "spiffe://test/node/%2e",
        "SPIFFE://test/node/a",
        "spiffe://TEST/node/a",
        "spiffe://test:7946/node/a",
        "spiffe://me@test/node/a",
        "spiffe://test/node/a?x",
        "spiffe://test/node/a#x",
        "spiffe://test/NODE/a",
        "spiffe:///node/a",
        "https://test/node/a",
        &long,
    ];
    for bad in names {
        let before = world.refused("access_denied");
        let shown = world.mint.certificate(bad, |_| {});
        let (code, by_application, reason) = knock(world.door(), Some(&shown), ALPN).await;
        assert_eq!((code, by_application), (0x131, false), "{bad}: {reason}");
        assert!(reason.chars().all(|c| !c.is_control()), "{reason:?}");
        until(bad, || world.refused("access_denied") == before + 1).await;
    }
    assert_eq!(world.victim().all_nodes().len(), 2);
    world.is_unharmed().await;
}

#[tokio::test]
async fn b09_whom_a_listener_refuses_after_the_handshake_has_not_joined_it() {
    let world = World::new().await;
    let mask = world.mask("a-doorman");
    let (endpoint, address) = (mask.endpoint.clone(), mask.listen);
    let doorman = tokio::spawn(async move {
        // The dialler's handshake has ended by then; its hello is never read.
        let connection = endpoint.accept().await.unwrap().await.unwrap();
        connection.close(0x10_u32.into(), b"not here\n\x1b[31m");
        connection.closed().await;
    });
    assert_eq!(
        world.victim().join(&[address.to_string()]).await.unwrap(),
        0
    );
    until("it is counted", || world.refused("wrong-cluster") == 1).await;
    doorman.await.unwrap();
    assert!(!world.victim().alive_nodes().contains(&id("a-doorman")));
    world.is_unharmed().await;
}

#[tokio::test]
async fn b10_who_says_another_name_than_its_certificate_is_refused() {
    let world = World::new().await;
    for said in ["n1", "someone", "n0"] {
        let mut mask = world.mask("a-liar");
        mask.name = said.into();
        let ended = mask
            .introduce(world.door(), &mask.introduction())
            .await
            .expect_err("it lies");
        assert_eq!(ended.code, 0x11, "{ended:?}");
        assert_eq!(
            ended.reason,
            format!("said to be {said}, the certificate is of a-liar")
        );
    }
    // A good hello around a claim of another.
    let mask = world.mask("a-liar");
    let mut other = mask.body();
    other.node_id = "n1".into();
    let core: wire::CoreHello = (mask.sign(&other), 0, Vec::new());
    let hello = wire::Introduction {
        core: wire::encode(&core).into(),
        ..mask.introduction()
    };
    assert_eq!(
        mask.introduce(world.door(), &hello)
            .await
            .expect_err("it lies")
            .code,
        0x11
    );
    until("each is counted", || {
        world.refused("identity-mismatch") == 4
    })
    .await;
    let mut mask = world.mask("a-stray");
    mask.cluster = "core".into();
    assert_eq!(
        mask.introduce(world.door(), &mask.introduction())
            .await
            .expect_err("it lies")
            .code,
        0x10
    );
    assert_eq!(world.victim().all_nodes().len(), 2);
    world.is_unharmed().await;
}

#[tokio::test]
async fn b15_who_names_no_protocol_is_refused() {
    let world = World::new().await;
    let mask = world.mask("a-nameless");
    let mut tls = client(Some(&mask.shown), &[]);
    for alpn in [
        Vec::new(),
        vec![b"h3".to_vec()],
        vec![b"phalanx/1\0".to_vec()],
        vec![b"PHALANX/1".to_vec()],
    ] {
        let before = world.refused("no_application_protocol");
        tls.alpn_protocols = alpn;
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls.clone()).unwrap();
        let config = quinn::ClientConfig::new(Arc::new(crypto));
        let connecting = mask
            .endpoint
            .connect_with(config, world.door(), "phalanx.cluster")
            .unwrap();
        let error = connecting.await.expect_err("it speaks another protocol");
        assert_eq!(crate::abuse::peer::ended(&error).code, 0x178, "{error}");
        until("it is counted", || {
            world.refused("no_application_protocol") == before + 1
        })
        .await;
    }
    world.is_unharmed().await;
}

#[tokio::test]
async fn b17_whom_a_new_list_names_is_closed_and_nobody_else() {
    let world = World::new().await;
    let shown = world.mint.certificate(&name("a-lost"), |leaf| {
        leaf.serial_number = Some(vec![1].into());
    });
    let lost = Mask::new("a-lost", shown).join(world.door()).await;
    let stays = world.peer("a-kept").await;
    until("both are in", || world.victim().cluster_size() == 4).await;
    let identity = world
        .mint
        .identity(&name("n0"))
        .with_crl_pem(&world.mint.list(7, 2_999))
        .unwrap();
    world.victim().reload_identity(identity).unwrap();
    let ended = lost.end().await;
    assert_eq!(ended.code, 0x12, "{ended:?}");
    until("it is counted", || world.closed("no-longer-trusted") == 1).await;
    stays.settle().await;
    assert!(stays.is_open());
    for kind in [
        EventKind::NodeSuspect,
        EventKind::NodeDead,
        EventKind::NodeLeave,
        EventKind::NodeUpdate,
    ] {
        assert_eq!(world.told(kind, "a-kept"), 0, "{kind}");
    }
    world.is_unharmed().await;
}

#[test]
fn b21_a_list_of_fifty_megabytes_is_refused_unread() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("crl.pem");
    std::fs::File::create(&path)
        .unwrap()
        .set_len(50 << 20)
        .unwrap();
    let error = authority()
        .issue(&id("a"))
        .unwrap()
        .with_crl_file(&path)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("it has more than 16777216 bytes") && error.contains("crl.pem"),
        "{error}"
    );
}

#[tokio::test]
async fn b12_a_resumed_session_has_no_early_data_and_ends_with_its_certificate() {
    let world = World::new().await;
    let shown = world.mint.certificate(&name("a-returner"), |leaf| {
        leaf.not_after =
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(wall_ms() + 6_000);
    });
    let mut tls = client(Some(&shown), &[ALPN]);
    tls.resumption = Resumption::default();
    tls.enable_early_data = true;
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let (config, mask) = (
        quinn::ClientConfig::new(Arc::new(crypto)),
        world.mask("a-returner"),
    );
    // Each connection lasts two seconds, for want of a hello. A full handshake would end in a TLS
    // alert instead.
    for _ in 0..8 {
        let connecting = mask
            .endpoint
            .connect_with(config.clone(), world.door(), "phalanx.cluster")
            .unwrap();
        let Err(connecting) = connecting.into_0rtt() else {
            panic!("it may not be early")
        };
        if connecting
            .await
            .unwrap()
            .closed()
            .await
            .to_string()
            .contains("expired")
        {
            break;
        }
    }
    until("the resumed session is refused", || {
        world.refused("no-longer-trusted") > 0
    })
    .await;
    world.is_unharmed().await;
}

#[tokio::test]
async fn b16_a_connection_ends_with_its_certificate_and_a_new_one_opens_the_door() {
    let world = World::new().await;
    let ends = i64::try_from(wall_ms() / 1_000).unwrap() + 6;
    let shown = world.mint.certificate(&name("a-mortal"), |leaf| {
        leaf.not_after = time::OffsetDateTime::from_unix_timestamp(ends).unwrap();
    });
    let peer = Mask::new("a-mortal", shown).join(world.door()).await;
    until("it is in", || world.victim().is_alive(&id("a-mortal"))).await;
    let ended = peer.end().await;
    let late = i64::try_from(wall_ms()).unwrap() - ends * 1_000;
    assert_eq!(ended.code, 0x12, "{ended:?}");
    assert!(ended.reason.contains("a-mortal has expired"), "{ended:?}");
    assert!(late >= 0, "{late} ms after");
    until("it is counted", || world.closed("no-longer-trusted") == 1).await;
    let peer = world.peer("a-mortal").await;
    peer.send(message(wire::PING, &(1_u64, (0_u64, 0_u64, false))))
        .await;
    peer.settle().await;
    assert!(peer.is_open());
    world.is_unharmed().await;
    tokio::time::timeout(Duration::from_millis(1), peer.connection.closed())
        .await
        .expect_err("it stays");
}
