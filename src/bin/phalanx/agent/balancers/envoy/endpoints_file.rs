//! Keeps the endpoint (EDS) file of one pool up to date.
//!
//! A verdict is the fleet's decision that a backend is unhealthy. The *neutral* contents are the
//! file as it would be without verdicts.

use std::{io, net::SocketAddr, path::Path};

use super::{
    eds::{self, DrainingEndpoints, EdsPool},
    pool::EnvoyPool,
};
use crate::agent::balancers::{
    file::{FileStatus, GeneratedFile},
    shared_handles::LocalNode,
};

/// A pool, and the file from which Envoy reads its endpoints.
pub(super) struct PoolFile {
    pub(super) name: String,
    pub(super) generated: GeneratedFile,
    pub(super) pool: EnvoyPool,
    /// The reason why the file on disk differs from the fleet's desired state.
    pub(super) difference: Option<String>,
}

impl PoolFile {
    pub(super) fn new(name: &str, dir: &Path) -> Self {
        Self {
            name: name.into(),
            generated: GeneratedFile::new(dir.join(eds::file_name(name))),
            pool: EnvoyPool::default(),
            difference: None,
        }
    }

    /// Renders and writes the file, and records its endpoints in `pool`. Returns the reason why the
    /// file on disk still differs from the fleet's desired state, if it does.
    ///
    /// `needs_envoy_counter` selects the addresses whose open requests only Envoy can count. Their
    /// endpoints drain before they leave the file.
    pub(super) fn write(
        &mut self,
        node: &LocalNode,
        needs_envoy_counter: impl Fn(&SocketAddr) -> bool,
    ) -> io::Result<Option<String>> {
        let path = self.generated.path().display().to_string();
        let shares_health = node.shared_pools.contains(&self.name);
        let serving = self.pool.serving_backends(shares_health);
        let pool = EdsPool {
            name: &self.name,
            prefers_zone: node.zone_pools.contains(&self.name),
        };

        // An agent that only observes writes nothing, and reports what it would change.
        if node.fleet.is_observing() {
            let contents = eds::format_file(pool, &serving, &DrainingEndpoints::new());
            let on_disk = self.generated.read()?;
            if on_disk.as_deref() == Some(contents.as_bytes()) {
                return Ok(None);
            }
            return Ok(Some(format!("the agent would write {path}")));
        }

        // A file that the agent did not write is not replaced by one without endpoints.
        if self.generated.is_foreign() && !self.has_addressed_backend() {
            return Ok(Some(format!(
                "{path} is not the agent's, and stays until its pool has a backend"
            )));
        }

        // Save the neutral contents, from which `lift_verdicts` restores the file.
        let without_verdicts = self.pool.backends_without_verdicts();
        let has_excluded_backends = without_verdicts.len() > serving.len();
        if has_excluded_backends {
            let neutral = eds::format_file(pool, &without_verdicts, &DrainingEndpoints::new());
            self.generated.set_neutral(Some(neutral.as_bytes()))?;
        } else {
            self.generated.set_neutral(None)?;
        }

        let draining = self.pool.draining_endpoints(&serving, needs_envoy_counter);
        let contents = eds::format_file(pool, &serving, &draining);
        let status = self.generated.reconcile(contents.as_bytes())?;
        if status == FileStatus::Written {
            tracing::info!(%path, "wrote Envoy's endpoints");
        }

        let serving_addresses = serving
            .iter()
            .filter_map(|backend| backend.address)
            .collect();
        self.pool.set_written(serving_addresses, draining);

        if status == FileStatus::ManuallyEdited {
            return Ok(Some(format!("{path} was changed by hand")));
        }
        Ok(None)
    }

    fn has_addressed_backend(&self) -> bool {
        let backends = &self.pool.listed;
        backends.iter().any(|backend| backend.address.is_some())
    }

    /// Replaces the file with its neutral contents, if it has any verdicts.
    pub(super) fn lift_verdicts(&mut self) -> io::Result<()> {
        let Some(neutral) = self.generated.neutral() else {
            return Ok(());
        };

        self.generated.reconcile(&neutral)?;
        self.generated.set_neutral(None)
    }
}
