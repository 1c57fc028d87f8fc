//! Writes the files that a cluster needs: an authority, an identity and a configuration file for
//! each node, and the files of the two intruders.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use phalanx::{NodeId, certs::Authority};

use crate::BoxError;

/// The authority's folder, below the cluster's. Real nodes never see it.
const AUTHORITY_DIR: &str = "authority";
/// The number of seeds. They are the first nodes of the list.
pub(crate) const SEED_COUNT: usize = 2;
/// Makes the operating system choose a free port.
const ANY_PORT: u16 = 0;

pub(crate) struct Certificates {
    dir: PathBuf,
    pub(crate) authority: Authority,
}

impl Certificates {
    /// Creates the authority of a cluster below `dir`, or loads the one that is there.
    pub(crate) fn open(dir: PathBuf, cluster: &str) -> Result<Self, BoxError> {
        let authority_dir = dir.join(AUTHORITY_DIR);
        let authority = if authority_dir.join("ca.key").exists() {
            Authority::load(&authority_dir)?
        } else {
            let authority = Authority::generate(cluster)?;
            authority.write_to(&authority_dir)?;
            authority
        };

        let stored_name = authority.cluster_name();
        if stored_name != cluster {
            let message = format!(
                "{} holds the authority of cluster {stored_name:?}, not of {cluster:?}; name another folder",
                authority_dir.display()
            );
            return Err(message.into());
        }

        Ok(Self { dir, authority })
    }

    pub(crate) fn authority_dir(&self) -> PathBuf {
        self.dir.join(AUTHORITY_DIR)
    }

    /// Writes an identity and a configuration file for each node. All nodes have the first two as
    /// their seeds: a node's own address in that list does no harm.
    pub(crate) fn make_nodes(
        &self,
        nodes: &[(String, u16)],
    ) -> Result<BTreeMap<String, PathBuf>, BoxError> {
        let ids: Vec<_> = nodes.iter().map(|(id, _)| id.as_str()).collect();
        if ids.contains(&AUTHORITY_DIR) {
            let message = format!(
                "a node cannot be called {AUTHORITY_DIR:?}: the folder {AUTHORITY_DIR} is the authority's"
            );
            return Err(message.into());
        }

        self.issue(&ids)?;

        let seeds = seed_list(nodes);
        let mut configs = BTreeMap::new();
        for (id, port) in nodes {
            let claimed_id = id;
            let path = self.write_config(id, claimed_id, *port, &seeds)?;
            configs.insert(id.clone(), path);
        }

        Ok(configs)
    }

    /// Issues an identity for each node. The authority records them before their files exist, so
    /// every identity that is in use can be renewed and revoked.
    fn issue(&self, ids: &[&str]) -> Result<(), BoxError> {
        let mut identities = Vec::new();
        for id in ids {
            let node_id = NodeId::new(*id)?;
            let identity = self.authority.issue(&node_id)?;
            identities.push(identity);
        }

        self.authority.write_to(self.authority_dir())?;
        for (id, identity) in ids.iter().zip(identities) {
            identity.write_to(self.dir.join(id))?;
        }
        Ok(())
    }

    /// Writes the files of an outsider, whose certificate has the right cluster name but comes from
    /// another authority.
    ///
    /// The outsider trusts both authorities, or it would reject the cluster before the cluster can
    /// refuse it.
    pub(crate) fn make_outsider(&self, id: &str) -> Result<PathBuf, BoxError> {
        let other_authority = Authority::generate(self.authority.cluster_name())?;
        let node_id = NodeId::new(id)?;
        let identity = other_authority.issue(&node_id)?;
        let paths = identity.write_to(self.dir.join(id))?;

        let both_roots = [other_authority.ca_pem(), self.authority.ca_pem()].concat();
        fs::write(paths.ca, both_roots)?;

        let claimed_id = id;
        let no_seeds = "";
        self.write_config(id, claimed_id, ANY_PORT, no_seeds)
    }

    /// Writes the files of an impostor, which has a certificate from the cluster's own authority
    /// but claims another node's id.
    pub(crate) fn make_impostor(
        &self,
        id: &str,
        claimed_id: &str,
        seeds: &str,
    ) -> Result<PathBuf, BoxError> {
        self.issue(&[id])?;
        self.write_config(id, claimed_id, ANY_PORT, seeds)
    }

    fn write_config(
        &self,
        id: &str,
        claimed_id: &str,
        port: u16,
        seeds: &str,
    ) -> Result<PathBuf, BoxError> {
        let path = self.dir.join(format!("{id}.toml"));
        let text = format!(
            "\
# Paths are relative to this file; what is not set has its default.
[cluster]
enabled = true
node-id = \"{claimed_id}\"
bind-address = \"127.0.0.1\"
bind-port = {port}
seeds = [{seeds}]
tls.ca = \"{id}/ca.pem\"
tls.cert = \"{id}/cert.pem\"
tls.key = \"{id}/key.pem\"
"
        );

        write(&path, &text)?;
        Ok(path)
    }
}

/// Formats the addresses of the first two nodes as the items of a TOML list.
pub(crate) fn seed_list(nodes: &[(String, u16)]) -> String {
    let seeds: Vec<_> = nodes
        .iter()
        .take(SEED_COUNT)
        .map(|(_, port)| format!("\"127.0.0.1:{port}\""))
        .collect();
    seeds.join(", ")
}

fn write(path: &Path, text: &str) -> Result<(), BoxError> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_authority_can_revoke_what_it_issued_in_an_earlier_run() -> Result<(), BoxError> {
        let dir = tempfile::tempdir()?;
        let certificates = Certificates::open(dir.path().into(), "edge")?;
        certificates.make_nodes(&[("lb-1".into(), 7946), ("lb-2".into(), 7947)])?;

        let authority = Authority::load(certificates.authority_dir())?;
        assert_eq!(authority.issued().len(), 2);
        assert_eq!(authority.revoke_node(&NodeId::new("lb-2")?)?.len(), 1);
        Ok(())
    }
}
