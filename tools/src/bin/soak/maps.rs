//! A node's maps under churn. No key of a session comes twice, so a map that keeps anything of a
//! past key grows.

use std::{collections::BTreeMap, time::Duration};

use phalanx::{Cluster, Map, NodeMap, state::WriteOptions};

use crate::Result;

/// The sessions that a node begins in each tick. It removes half of them in the next, and the
/// others expire.
const SESSIONS: usize = 4;
const LIFETIME: Duration = Duration::from_secs(20);

pub(crate) struct Maps {
    sessions: Map<String>,
    online: NodeMap<bool>,
    settings: Map<u64>,
    latest: Vec<String>,
}

impl Maps {
    pub(crate) fn attach(cluster: &Cluster) -> Result<Self> {
        Ok(Self {
            sessions: cluster.map("sessions")?,
            online: cluster.node_map("online")?,
            settings: cluster.map("settings")?,
            latest: Vec::new(),
        })
    }

    /// Ends and begins sessions, in quiet minutes too.
    pub(crate) fn tick(&mut self) -> Result {
        for key in self.latest.drain(..).step_by(2) {
            self.sessions.remove(&key)?;
            self.online.remove(&key)?;
        }
        for _ in 0..SESSIONS {
            let key = format!("{:032x}", fastrand::u128(..));
            let cart = "x".repeat(fastrand::usize(..200));
            self.sessions
                .insert_with(&key, &cart, WriteOptions::new().with_ttl(LIFETIME))?;
            self.online
                .insert_with(&key, &true, WriteOptions::new().with_ttl(LIFETIME))?;
            self.latest.push(key);
        }
        Ok(())
    }

    pub(crate) fn change(&self, seed: u64) -> Result {
        let mut rng = fastrand::Rng::with_seed(seed);
        let key = rng.u8(..32).to_string();
        if rng.bool() {
            self.settings.insert(&key, &seed)?;
        } else {
            self.settings.remove(&key)?;
        }
        Ok(())
    }

    /// The rows on which all nodes must agree. Sessions never rest, so they cannot be compared.
    pub(crate) fn rows(&self) -> BTreeMap<String, String> {
        let entries = self.settings.entries().into_iter();
        entries
            .map(|(key, value)| (format!("setting {key}"), value.to_string()))
            .collect()
    }
}
