//! The decisions that must survive a restart: the applied orders, and whether the node is frozen.
//! Without them a restart would put back a drained backend, apply held removals, and unfreeze the
//! node.

use std::{collections::BTreeMap, sync::Arc};

use phalanx_proto::wire::decoder;
use serde::{Deserialize, Serialize};

use super::{Steering, backend::Orders};
use crate::lb::live_nodes::MonoTime;

/// The version of the saved state's format.
const FORMAT: u32 = 1;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedSteering {
    format: u32,
    /// Present while the node is frozen: whether it had synced before.
    frozen: Option<bool>,
    /// The applied orders, by backend.
    #[serde(rename = "obeyed")]
    applied_orders: BTreeMap<String, Orders>,
    /// Always empty. The format requires the field.
    sizes: BTreeMap<String, usize>,
}

impl SavedSteering {
    pub(crate) fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec_named(self).expect("strings, numbers and maps can be encoded")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let saved: Self =
            decoder::from_slice(bytes).map_err(|_| "it is damaged, or another program's")?;
        match saved.format {
            FORMAT => Ok(saved),
            other => Err(format!(
                "it has format {other}, and this version reads format {FORMAT}"
            )),
        }
    }
}

impl Steering {
    /// The revision number of the state to save; `None` if this node simply follows the fleet.
    pub(crate) fn revision(&self) -> Option<u64> {
        self.has_state_to_save().then_some(self.revision)
    }

    fn has_state_to_save(&self) -> bool {
        let has_decided = self.has_synced || self.is_restored || self.is_frozen();
        self.may_deviate() && has_decided
    }

    pub fn saved_state(&self) -> Option<SavedSteering> {
        if !self.has_state_to_save() {
            return None;
        }

        let applied_orders = self
            .backends
            .iter()
            .filter(|(_, backend)| backend.applied != Orders::default())
            .map(|(name, backend)| (name.to_string(), backend.applied.clone()))
            .collect();

        Some(SavedSteering {
            format: FORMAT,
            frozen: self.frozen,
            applied_orders,
            sizes: BTreeMap::new(),
        })
    }

    /// Resumes from a saved state, before any input has arrived.
    pub fn restore(&mut self, saved: SavedSteering, now: MonoTime) {
        self.frozen = saved.frozen;
        if !self.may_deviate() {
            return;
        }

        self.is_restored = true;
        for (name, mut applied) in saved.applied_orders {
            let backend = self.backends.entry(Arc::from(name)).or_default();

            // The networks may have been narrowed since. `desired_orders` validates the listed
            // entry, so the saved one is listed for the time of that call.
            backend.listed_entry = applied.entry.take();
            let validated = backend.desired_orders(&self.rules.networks);
            backend.listed_entry = None;
            applied.entry = validated.entry;

            backend.applied = applied;
        }

        let names = self.backends.keys().cloned().collect();
        self.recompute_many(names, now);
    }
}
