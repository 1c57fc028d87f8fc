//! B22: a member whose private key is in a failing device.

use std::{
    collections::BTreeMap,
    sync::{Arc, Condvar, Mutex, mpsc},
    time::Duration,
};

use phalanx::{
    Cluster, EventKind,
    certs::{Identity, SignatureScheme, SigningKey},
};
use rcgen::{KeyPair, SigningKey as _};

use crate::{
    abuse::world::{World, name, patient},
    support::{
        nodes::{id, started, text},
        wait::until,
    },
};

/// The device's behaviour.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mood {
    Signs,
    Fails,
    /// Signs with another key and scheme than it declares.
    Errs,
    TakesFiveSeconds,
    /// Blocks until the mood changes, or for a minute.
    TakesLonger,
}

struct Token {
    key: KeyPair,
    other: KeyPair,
    mood: Mutex<Mood>,
    changed: Condvar,
}

impl Token {
    fn be(&self, mood: Mood) {
        *self.mood.lock().unwrap() = mood;
        self.changed.notify_all();
    }
}

impl SigningKey for Token {
    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::EcdsaP256Sha256
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        let mood = *self.mood.lock().unwrap();
        match mood {
            Mood::Signs => {}
            Mood::Fails => return Err("the token was pulled out".into()),
            Mood::Errs => return Ok(self.other.sign(message)?),
            Mood::TakesFiveSeconds => {
                let (_kept, never) = mpsc::channel::<()>();
                let _ = never.recv_timeout(Duration::from_secs(5));
            }
            Mood::TakesLonger => {
                let mood = self.mood.lock().unwrap();
                let is_so = |mood: &mut Mood| *mood == Mood::TakesLonger;
                drop(
                    self.changed
                        .wait_timeout_while(mood, Duration::from_secs(60), is_so)
                        .unwrap(),
                );
            }
        }
        Ok(self.key.sign(message)?)
    }
}

/// A member with such a device, which signs until it is told otherwise.
async fn member(world: &World, node: &str) -> (Cluster, Arc<Token>) {
    let shown = world.certificate(node);
    let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let (ca, cert) = (world.mint.roots(), shown.pem.clone());
    let token = Arc::new(Token {
        key: shown.key,
        other,
        mood: Mutex::new(Mood::Signs),
        changed: Condvar::new(),
    });
    let identity =
        Identity::from_signing_key(ca.as_bytes(), cert.as_bytes(), Arc::clone(&token) as _)
            .unwrap();
    let member = started(patient(identity, &[world.victim()])).await;
    until("both see both", || {
        member.cluster_size() >= 3 && world.victim().is_alive(&id(node))
    })
    .await;
    (member, token)
}

async fn fails_alone(mood: Mood) {
    let world = World::new().await;
    let (member, token) = member(&world, "a-device").await;
    let stranger = started(patient(world.mint.identity(&name("stranger")), &[])).await;
    let address = |of: &Cluster| [of.local_node().address.to_string()];
    token.be(mood);
    assert_eq!(
        stranger.join(&address(&member)).await.unwrap(),
        0,
        "no signature, no handshake"
    );
    assert_eq!(
        member.join(&address(&stranger)).await.unwrap(),
        0,
        "whoever dials"
    );
    // Existing connections keep working. Only the node's own claims wait for the key.
    if mood == Mood::TakesFiveSeconds {
        token.be(Mood::TakesLonger);
    }
    member
        .set_tags(BTreeMap::from([("rack".into(), "r1".into())]))
        .unwrap();
    member.broadcast("routes", "there", &"yes").unwrap();
    world.victim().broadcast("routes", "back", &"yes").unwrap();
    until("its writes arrive", || {
        text(world.victim(), &"routes".into(), "there").is_some()
    })
    .await;
    until("others' writes arrive", || {
        text(&member, &"routes".into(), "back").is_some()
    })
    .await;
    let tagged = || {
        world.victim().all_nodes()[&id("a-device")]
            .tags
            .contains_key("rack")
    };
    assert!(!tagged(), "nobody has signed that");
    token.be(Mood::Signs);
    until("it is told once it is signed", tagged).await;
    let mut tries = 0;
    while stranger.join(&address(&member)).await.unwrap() == 0 {
        tries += 1;
        assert!(tries < 100, "nobody is let in any more");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let forged = |node: &Cluster| node.stats().gossip.counters.claims_forged;
    assert_eq!(
        world.nodes.iter().map(forged).sum::<u64>(),
        0,
        "it has told what its key had not signed"
    );
    assert_eq!(world.told(EventKind::NodeSuspect, "a-device"), 0);
    world.is_unharmed().await;
}

#[tokio::test]
async fn b22_a_key_that_fails_costs_handshakes_and_nothing_else() {
    fails_alone(Mood::Fails).await;
}

#[tokio::test]
async fn b22_a_key_that_signs_by_another_scheme_costs_handshakes_and_nothing_else() {
    fails_alone(Mood::Errs).await;
}

#[tokio::test]
async fn b22_a_key_that_takes_five_seconds_costs_handshakes_and_nothing_else() {
    fails_alone(Mood::TakesFiveSeconds).await;
}
