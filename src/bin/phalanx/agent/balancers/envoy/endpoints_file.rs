//! Keeps the EDS file of one pool up to date.

use std::{io, net::SocketAddr, path::Path};

use super::{
    eds::{self, Parting},
    pool::EnvoyPool,
};
use crate::agent::balancers::{
    file::{FileStatus, GeneratedFile},
    shared_handles::LocalNode,
};

pub(super) struct PoolFile {
    pub(super) name: String,
    pub(super) file: GeneratedFile,
    pub(super) pool: EnvoyPool,
    /// The reason why the file does not follow the fleet.
    pub(super) difference: Option<String>,
}

impl PoolFile {
    pub(super) fn new(name: &str, dir: &Path) -> Self {
        Self {
            name: name.into(),
            file: GeneratedFile::new(dir.join(eds::file_name(name))),
            pool: EnvoyPool::default(),
            difference: None,
        }
    }

    /// Renders the file again. Returns the reason why it does not follow the fleet, if it does not.
    pub(super) fn write(
        &mut self,
        node: &LocalNode,
        needs_envoy_counter: impl Fn(&SocketAddr) -> bool,
    ) -> io::Result<Option<String>> {
        let path = self.file.path().display().to_string();
        let serving = self.pool.serving(node.shared_pools.contains(&self.name));
        if node.fleet.is_observing() {
            let contents = eds::endpoints(&self.name, &serving, &Parting::new());
            let is_same = self
                .file
                .read()?
                .is_some_and(|found| found == contents.as_bytes());
            return Ok((!is_same).then(|| format!("the agent would write {path}")));
        }
        if self.file.is_foreign()
            && self
                .pool
                .listed
                .iter()
                .all(|target| target.address.is_none())
        {
            return Ok(Some(format!(
                "{path} is not the agent's, and stays until its pool has a backend"
            )));
        }
        let unordered = self.pool.unordered();
        let neutral = (unordered.len() > serving.len())
            .then(|| eds::endpoints(&self.name, &unordered, &Parting::new()));
        self.file
            .set_neutral(neutral.as_deref().map(str::as_bytes))?;
        let parting = self.pool.parting(&serving, needs_envoy_counter);
        let status = self
            .file
            .settle(eds::endpoints(&self.name, &serving, &parting).as_bytes())?;
        if status == FileStatus::Written {
            tracing::info!(%path, "wrote Envoy's endpoints");
        }
        let serving = serving.iter().filter_map(|target| target.address).collect();
        self.pool.set_written(serving, parting);
        Ok((status == FileStatus::ByHand).then(|| format!("{path} was changed by hand")))
    }

    pub(super) fn lift_verdicts(&mut self) -> io::Result<()> {
        let Some(neutral) = self.file.neutral() else {
            return Ok(());
        };
        self.file.settle(&neutral)?;
        self.file.set_neutral(None)
    }
}
