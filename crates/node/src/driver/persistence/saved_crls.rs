//! Saves the revocation lists (CRLs) that came from peers, so that a node does not trust a revoked
//! certificate again after a restart.
//!
//! The file is `NODE.lists` beside the state file: a first line, then a MessagePack map. Each CRL
//! is verified again when it is loaded, as if a peer had sent it.

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use phalanx_proto::wire::decoder;
use serde::{Deserialize, Serialize};

use super::slow_disk::read_patiently;
use crate::{
    driver::Driver,
    identity::{Identity, ListOutcome},
    util::{files, sync::lock},
};

const MAGIC: &[u8] = b"phalanx lists 1\n";

/// Certificates and CRLs in DER.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct SavedCrls {
    /// The intermediate CAs that peers have presented. Their CRLs cannot be verified with the
    /// roots alone.
    authorities: Vec<Bytes>,
    /// The CRLs. The field's name is part of the file format.
    lists: Vec<Bytes>,
}

/// The next contents of the file, until they are written.
#[derive(Default)]
pub(in crate::driver) struct UnsavedCrls {
    contents: Mutex<Option<Bytes>>,
}

impl UnsavedCrls {
    /// Schedules a save of the CRLs of `identity` that are missing from the operator's identity.
    pub(in crate::driver) fn set(&self, identity: &Identity, supplied_identity: Option<&Identity>) {
        let supplied_crls = supplied_identity.map_or_default(Identity::lists);
        let crls = identity
            .lists()
            .into_iter()
            .filter(|crl| !supplied_crls.contains(crl))
            .map(|crl| crl.der);
        let authorities = identity
            .peer_intermediates()
            .iter()
            .map(|der| Bytes::copy_from_slice(der));

        let saved = SavedCrls {
            authorities: authorities.collect(),
            lists: crls.collect(),
        };

        let encoded = rmp_serde::to_vec_named(&saved).expect("byte strings can be encoded");
        *lock(&self.contents) = Some([MAGIC, &encoded].concat().into());
    }

    /// Passes unsaved contents to `write`, and keeps them if that fails.
    pub(in crate::driver) fn save(
        &self,
        write: impl FnOnce(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(contents) = lock(&self.contents).take() else {
            return Ok(());
        };

        let result = write(&contents);
        if result.is_err() {
            // Keep the contents for a retry, unless newer ones have arrived meanwhile.
            lock(&self.contents).get_or_insert(contents);
        }
        result
    }
}

fn read(path: &Path) -> io::Result<SavedCrls> {
    if !path.is_file() {
        return Ok(SavedCrls::default());
    }

    let bytes = files::read(path)?;
    let saved = bytes
        .strip_prefix(MAGIC)
        .and_then(|encoded| decoder::from_slice(encoded).ok());
    saved.ok_or_else(|| io::Error::other("it is damaged"))
}

impl SavedCrls {
    /// Returns `identity` with the CRLs that are newer than its own, if there are any.
    fn merge_into(self, identity: &Identity) -> Option<Identity> {
        let mut authorities: Vec<_> = self
            .authorities
            .into_iter()
            .map(|der| Vec::from(der).into())
            .collect();
        authorities.retain(|der| !identity.peer_intermediates().contains(der));

        let mut identity = identity.with_authorities(authorities);
        let mut has_newer_crl = false;
        for crl in &self.lists {
            if let ListOutcome::Newer(newer) = identity.with_list_of_peer(crl, &[]) {
                identity = *newer;
                has_newer_crl = true;
            }
        }
        has_newer_crl.then_some(identity)
    }
}

impl Driver {
    /// Applies the saved CRLs. Call before the node accepts connections.
    pub(in crate::driver) async fn restore_crls(self: &Arc<Self>) {
        let (Some(file), Some(identity)) = (self.state_file(), self.identity()) else {
            return;
        };

        let path = file.crls_path();
        let read_and_merge = move || read(&path).map(|saved| saved.merge_into(&identity));
        let result = read_patiently(&file.crls_path(), read_and_merge).await;

        match result.and_then(|merged| merged) {
            Ok(None) => {}
            Ok(Some(with_crls)) => self.apply_saved_crls(&with_crls),
            Err(error) => {
                let reason = format!("{}: {error}", file.crls_path().display());
                tracing::warn!(
                    target: "phalanx::driver::persistence::saved_crls",
                    fault = reason,
                    advice = "check the permissions of the file in state-dir",
                    "cannot use the saved revocation lists; peers will send them again"
                );
            }
        }
    }
}
