//! Abuse of an issuer's port, by strangers and by the holder of a token.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use phalanx::{
    Cluster, EventKind,
    certs::{Authority, Identity, TokenTerms, Validity},
};
use quinn::{ClientConfig, Connection, Endpoint, crypto::rustls::QuicClientConfig};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::{
    abuse::peer::{PATIENCE, end_of},
    support::{
        flood,
        mint::{Certificate, Mint, client},
        nodes::{Log, authority, config, id, node, started},
        wait::until,
    },
};

const ALPN: &str = "phalanx-enrol/1";
/// An empty signing request, with which a node asks for its renewal.
const RENEWAL: &[u8] = b"\x91\xc4\x00";

/// An issuer's node, and a member that watches it.
struct Office {
    authority: Authority,
    door: SocketAddr,
    issuer: Cluster,
    log: Log,
    _member: Cluster,
    dir: TempDir,
}

impl Office {
    async fn new() -> Self {
        let (authority, dir, socket) = (
            authority(),
            tempfile::tempdir().unwrap(),
            UdpSocket::bind("127.0.0.1:0").unwrap(),
        );
        let door = socket.local_addr().unwrap();
        let own = authority
            .issue(&id("issuer"))
            .unwrap()
            .with_crl_pem(&authority.crl_pem())
            .unwrap();
        let mut settings = config(own, &[]);
        settings.state_dir = Some(dir.path().join("state"));
        let issuer = started(settings).await;
        issuer
            .serve_issuer(
                authority
                    .create_issuer("fra", &door.to_string(), Validity::days(9))
                    .unwrap(),
                socket,
            )
            .unwrap();
        let member = started(node(&authority, "member", &[&issuer])).await;
        until("they meet", || member.cluster_size() == 2).await;
        Self {
            authority,
            door,
            issuer,
            log: Log::of(&member),
            _member: member,
            dir,
        }
    }

    async fn enrol(&self, name: &str) -> Identity {
        let token = self
            .authority
            .create_token(&TokenTerms::for_node(id(name)))
            .unwrap();
        token.enrol(self.dir.path().join(name)).await.unwrap()
    }

    /// The certificate and key of a node that has just enrolled.
    async fn enrolled(&self, name: &str) -> Certificate {
        self.enrol(name).await;
        let read = |file| std::fs::read_to_string(self.dir.path().join(name).join(file)).unwrap();
        let (pem, key) = (
            read("cert.pem"),
            rcgen::KeyPair::from_pem(&read("key.pem")).unwrap(),
        );
        Certificate {
            chain: CertificateDer::pem_slice_iter(pem.as_bytes())
                .map(Result::unwrap)
                .collect(),
            key,
            pem,
        }
    }

    async fn still_serves(&self) {
        self.enrol("honest").await;
        assert_eq!(self.log.told(EventKind::NodeDead, "issuer"), 0);
    }
}

fn settings(shown: Option<&Certificate>, alpn: &str) -> ClientConfig {
    ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(client(shown, &[alpn])).unwrap(),
    ))
}

async fn connect(door: SocketAddr, shown: Option<&Certificate>, alpn: &str) -> Option<Connection> {
    let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    timeout(
        PATIENCE,
        endpoint
            .connect_with(settings(shown, alpn), door, "phalanx.issuer")
            .unwrap(),
    )
    .await
    .unwrap()
    .ok()
}

/// The answer to a request, if there is any.
async fn answer(
    door: SocketAddr,
    shown: Option<&Certificate>,
    alpn: &str,
    request: &[u8],
) -> Option<Vec<u8>> {
    let connection = connect(door, shown, alpn).await?;
    let (mut send, mut recv) = connection.open_bi().await.ok()?;
    send.write_all(request).await.ok()?;
    send.finish().ok()?;
    timeout(PATIENCE, recv.read_to_end(1 << 20))
        .await
        .unwrap()
        .ok()
}

#[tokio::test]
async fn e01_nothing_is_answered_without_a_certificate_of_the_root() {
    let office = Office::new().await;
    let (stranger, own) = (
        Mint::new("other").certificate("lb-1", |_| {}),
        office.enrolled("lb-1").await,
    );
    assert!(
        answer(office.door, Some(&own), ALPN, RENEWAL)
            .await
            .unwrap()
            .len()
            > 500
    );
    for (shown, alpn) in [
        (None, ALPN),
        (Some(&stranger), ALPN),
        (Some(&own), "phalanx/1"),
    ] {
        assert_eq!(answer(office.door, shown, alpn, RENEWAL).await, None);
    }
    assert_eq!(
        answer(
            office.issuer.local_node().address,
            Some(&own),
            ALPN,
            RENEWAL
        )
        .await,
        None
    );
    office.still_serves().await;
}

#[tokio::test]
async fn e02_a_request_that_is_too_long_or_malformed_gets_no_answer() {
    let office = Office::new().await;
    let own = office.enrolled("lb-1").await;
    let long = [&b"\x91\xc5\x40\x00"[..], &[0; 16 * 1024]].concat();
    for request in [
        &long[..],
        &vec![0x91; 4_000],
        b"",
        b"\x91\xc6\xff\xff\xff\xff",
        b"\x91\xc4\x00\x00",
    ] {
        assert_eq!(answer(office.door, Some(&own), ALPN, request).await, None);
    }
    office.still_serves().await;
}

#[tokio::test]
async fn e03_a_client_that_sends_no_request_is_disconnected() {
    let office = Office::new().await;
    let silent = connect(office.door, Some(&office.enrolled("lb-1").await), ALPN)
        .await
        .unwrap();
    office.still_serves().await;
    assert!(
        timeout(Duration::from_secs(9), end_of(&silent))
            .await
            .unwrap()
            .by_application,
        "not the idle timeout"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn e04_a_flood_of_first_packets_delays_no_enrolment() {
    let office = Office::new().await;
    let (packets, door) = (
        flood::initials(&settings(None, ALPN), office.door),
        office.door,
    );
    let flooding = tokio::spawn(async move {
        for number in (0..250).cycle() {
            let socket = flood::socket(number);
            for packet in &packets {
                drop(socket.send_to(packet, door));
            }
            tokio::time::sleep(Duration::from_millis(1)).await; // paces the flood
        }
    });
    for number in 0..20 {
        office.enrol(&format!("lb-{number}")).await;
    }
    assert!(!flooding.is_finished());
    flooding.abort();
    office.still_serves().await;
}
