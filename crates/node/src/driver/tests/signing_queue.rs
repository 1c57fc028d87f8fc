//! Nodes whose key blocks at a gate. All share one runtime thread, so any wait for the key would
//! stop them all. They use real sockets, because paused time stands still during a blocked
//! handshake.

use std::sync::Condvar;

use phalanx_proto::{internals::ValueInternals, types::state::Value};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

struct GatedKey {
    key: Arc<dyn rustls::sign::SigningKey>,
    gate: Mutex<Gate>,
    opened: Condvar,
}

#[derive(PartialEq)]
enum Gate {
    Open,
    Closed,
    /// Closed, and a signature waits at it.
    Reached,
    Broken,
}

impl GatedKey {
    fn set(&self, gate: Gate) {
        *lock(&self.gate) = gate;
        self.opened.notify_all();
    }

    async fn wait_until_reached(&self) {
        wait_until("a signature is requested", || {
            *lock(&self.gate) == Gate::Reached
        })
        .await;
    }
}

impl SigningKey for GatedKey {
    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::EcdsaP256Sha256
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        let mut gate = lock(&self.gate);
        while *gate != Gate::Open {
            if *gate == Gate::Broken {
                return Err("the token was pulled out".into());
            }
            *gate = Gate::Reached;
            gate = self.opened.wait(gate).unwrap();
        }

        let schemes = [rustls::SignatureScheme::ECDSA_NISTP256_SHA256];
        let signer = self.key.choose_scheme(&schemes).ok_or("no P-256 key")?;
        Ok(signer.sign(message)?)
    }
}

async fn wait_until(label: &str, condition: impl FnMut() -> bool) {
    tokio::time::timeout(TIMEOUT, until(label, condition))
        .await
        .expect(label);
}

fn gated_identity(authority: &Authority, name: &str) -> (Identity, Arc<GatedKey>) {
    let issued = authority.issue(&id(name)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let files = issued.write_to(dir.path()).unwrap();
    let ca = std::fs::read(files.ca).unwrap();
    let cert = std::fs::read(files.cert).unwrap();

    let secret = issued.secret().unwrap().clone_key();
    let key_provider = crate::identity::provider().key_provider;
    let key = key_provider.load_private_key(secret).unwrap();
    let key = Arc::new(GatedKey {
        key,
        gate: Mutex::new(Gate::Open),
        opened: Condvar::new(),
    });

    let identity = Identity::from_signing_key(&ca, &cert, Arc::clone(&key) as _).unwrap();
    (identity, key)
}

fn on_loopback(identity: Identity) -> Config {
    Config {
        enabled: true,
        bind_address: Ipv4Addr::LOCALHOST.into(),
        bind_port: 0,
        identity: Some(identity),
        sign_types: ["signed".into()].into(),
        ..Config::default()
    }
}

fn spawn_join(dialler: &Cluster, seed: &Cluster) -> tokio::task::JoinHandle<usize> {
    let dialler = dialler.clone();
    let seed = seed.local_node().address.to_string();
    tokio::spawn(async move { dialler.join(&[seed]).await.unwrap() })
}

/// Writes the key `k` of a type in a task, which ends when the record is flushed.
fn spawn_flushed_write(node: &Cluster, state_type: &str) -> tokio::task::JoinHandle<usize> {
    let node = node.clone();
    let version = node.next_version();
    let record = SyncableState::new(state_type, "k", Value::NIL, version, node.node_id());

    tokio::spawn(async move {
        let flushed = node.broadcast_many_flushed(vec![record], TIMEOUT).await;
        flushed.unwrap()
    })
}

fn has_record(node: &Cluster, state_type: &str, key: &str) -> bool {
    node.get(&state_type.into(), key).is_some()
}

struct Pair {
    authority: Authority,
    /// The node whose key is gated.
    slow: Cluster,
    key: Arc<GatedKey>,
    peer: Cluster,
}

impl Pair {
    /// Two connected nodes, with the gate closed.
    async fn new(change: impl FnOnce(&mut Config)) -> Self {
        let authority = Authority::generate("edge").unwrap();
        let (identity, key) = gated_identity(&authority, "slow");
        let mut config = on_loopback(identity);
        change(&mut config);
        let slow = start_node(config).await;
        let peer = start_node(on_loopback(authority.issue(&id("peer")).unwrap())).await;

        assert_eq!(spawn_join(&peer, &slow).await.unwrap(), 1);
        key.set(Gate::Closed);

        Self {
            authority,
            slow,
            key,
            peer,
        }
    }

    async fn exchange_unsigned_records(&self) {
        self.slow.broadcast("plain", "there", &1).unwrap();
        self.peer.broadcast("plain", "back", &1).unwrap();
        wait_until("both records arrive", || {
            has_record(&self.peer, "plain", "there") && has_record(&self.slow, "plain", "back")
        })
        .await;
    }
}

#[tokio::test]
async fn a_node_serves_its_peers_while_a_handshake_in_either_direction_waits_for_the_key() {
    for is_dialler in [false, true] {
        let pair = Pair::new(|_| ()).await;
        let newcomer = start_node(on_loopback(pair.authority.issue(&id("new")).unwrap())).await;

        let joining = if is_dialler {
            spawn_join(&pair.slow, &newcomer)
        } else {
            spawn_join(&newcomer, &pair.slow)
        };
        pair.key.wait_until_reached().await;

        pair.exchange_unsigned_records().await;
        assert!(!joining.is_finished());

        pair.key.set(Gate::Open);
        assert_eq!(joining.await.unwrap(), 1);
    }
}

#[tokio::test]
async fn only_signed_records_claims_and_their_flush_wait_for_the_key() {
    let pair = Pair::new(|_| ()).await;
    let is_tagged = || !pair.peer.all_nodes()[&id("slow")].tags.is_empty();

    let signed = spawn_flushed_write(&pair.slow, "signed");
    pair.key.wait_until_reached().await;
    let tags = [("rack".into(), "r1".into())].into();
    pair.slow.set_tags(tags).unwrap();

    let unsigned = spawn_flushed_write(&pair.slow, "plain");
    assert_eq!(unsigned.await.unwrap(), 1);
    pair.exchange_unsigned_records().await;

    assert!(!signed.is_finished());
    assert!(!has_record(&pair.peer, "signed", "k"));
    assert!(!is_tagged());

    pair.key.set(Gate::Open);
    assert_eq!(signed.await.unwrap(), 1);
    wait_until("the record and the tag arrive", || {
        has_record(&pair.peer, "signed", "k") && is_tagged()
    })
    .await;
}

#[tokio::test]
async fn a_reload_replaces_a_key_that_hangs() {
    for is_device in [false, true] {
        let Pair {
            authority,
            slow,
            key,
            peer,
        } = Pair::new(|_| ()).await;

        slow.broadcast("signed", "k", &1).unwrap();
        key.wait_until_reached().await;

        let replacement = if is_device {
            let (identity, _open_key) = gated_identity(&authority, "slow");
            identity
        } else {
            authority.issue(&id("slow")).unwrap()
        };
        slow.reload_identity(replacement).unwrap();
        wait_until("the new key signs the record", || {
            has_record(&peer, "signed", "k")
        })
        .await;
        key.set(Gate::Open);
    }
}

#[tokio::test]
async fn a_start_awaits_its_first_claim_and_fails_if_the_key_fails() {
    let (identity, key) = gated_identity(&Authority::generate("edge").unwrap(), "slow");
    let slow = Cluster::new(on_loopback(identity)).unwrap();

    let result = start_gated(&slow, &key, Gate::Broken).await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("the token was pulled out"), "{error}");
    assert!(!slow.is_running(), "{error}");

    let result = start_gated(&slow, &key, Gate::Open).await;
    assert!(result.unwrap().is_some());
}

/// Starts a node with its gate closed, and sets the gate to `final_state` once the key is needed.
async fn start_gated(
    node: &Cluster,
    key: &GatedKey,
    final_state: Gate,
) -> Result<Option<crate::Started>, Error> {
    key.set(Gate::Closed);
    let release = async {
        key.wait_until_reached().await;
        key.set(final_state);
    };

    let (result, ()) = tokio::join!(node.start(), release);
    result
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_persisted_record_that_was_not_signed_before_a_stop_is_signed_after_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let pair = Pair::new(|config: &mut Config| {
            config.state_dir = Some(dir.path().into());
            config.persist_state = true;
        })
        .await;
        let Pair {
            slow, key, peer, ..
        } = pair;

        slow.broadcast("signed", "k", &1).unwrap();
        let error = slow.stop().await.unwrap_err().to_string();
        assert!(error.contains("no peer has all its writes"), "{error}");

        key.set(Gate::Open);
        slow.start().await.unwrap();
        wait_until("the record arrives", || has_record(&peer, "signed", "k")).await;
    }
}
