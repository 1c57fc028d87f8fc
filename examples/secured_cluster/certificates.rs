//! Makes what a cluster needs on disk: an authority, an identity and a configuration file for each
//! node, and what the two intruders bring. Starts nothing.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use phalanx::{NodeId, certs::Authority};

use crate::Fault;

/// The folder of the authority below the one of the cluster. Real nodes never see it.
const AUTHORITY: &str = "authority";

pub(crate) struct Certificates {
    dir: PathBuf,
    pub(crate) authority: Authority,
}

impl Certificates {
    /// Makes the authority of a cluster below `dir`, or loads the one that is there.
    pub(crate) fn open(dir: PathBuf, cluster: &str) -> Result<Self, Fault> {
        let authority_dir = dir.join(AUTHORITY);
        let authority = if authority_dir.join("ca.key").exists() {
            Authority::load(&authority_dir)?
        } else {
            let authority = Authority::generate(cluster)?;
            authority.write_to(&authority_dir)?;
            authority
        };
        let stored_name = authority.cluster_name();
        if stored_name != cluster {
            return Err(format!(
                "{} holds the authority of cluster {stored_name:?}, not of {cluster:?}; name another folder",
                authority_dir.display()
            )
            .into());
        }
        Ok(Self { dir, authority })
    }

    pub(crate) fn authority_dir(&self) -> PathBuf {
        self.dir.join(AUTHORITY)
    }

    /// An identity and a configuration file for each node. All of them share one list of seeds, the
    /// first two: a node's own address in it does no harm.
    pub(crate) fn make_nodes(
        &self,
        nodes: &[(String, u16)],
    ) -> Result<BTreeMap<String, PathBuf>, Fault> {
        let ids: Vec<_> = nodes.iter().map(|(id, _)| id.as_str()).collect();
        if ids.contains(&AUTHORITY) {
            return Err(format!(
                "a node cannot be called {AUTHORITY:?}: the folder {AUTHORITY} is the authority's"
            )
            .into());
        }
        self.issue(&ids)?;
        let seeds = seeds(nodes);
        let config = |(id, port): &(String, u16)| {
            Ok((id.clone(), self.write_config(id, id, *port, &seeds)?))
        };
        nodes.iter().map(config).collect()
    }

    /// An identity for each node. The authority has them on record before their files are there, so
    /// whatever is in use can be renewed and revoked.
    fn issue(&self, ids: &[&str]) -> Result<(), Fault> {
        let mut identities = Vec::new();
        for id in ids {
            identities.push(self.authority.issue(&NodeId::new(*id)?)?);
        }
        self.authority.write_to(self.authority_dir())?;
        for (id, identity) in ids.iter().zip(identities) {
            identity.write_to(self.dir.join(id))?;
        }
        Ok(())
    }

    /// A stranger: its certificate has the right cluster's name in it, but is of another authority.
    /// It trusts both authorities, or it would itself turn away from the cluster before that can
    /// refuse it.
    pub(crate) fn make_stranger(&self, id: &str) -> Result<PathBuf, Fault> {
        let other_authority = Authority::generate(self.authority.cluster_name())?;
        let paths = other_authority
            .issue(&NodeId::new(id)?)?
            .write_to(self.dir.join(id))?;
        fs::write(
            paths.ca,
            [other_authority.ca_pem(), self.authority.ca_pem()].concat(),
        )?;
        self.write_config(id, id, 0, "")
    }

    /// An impostor: the cluster's own authority has issued its certificate, but it says it were
    /// another node.
    pub(crate) fn make_impostor(
        &self,
        id: &str,
        claimed_id: &str,
        seeds: &str,
    ) -> Result<PathBuf, Fault> {
        self.issue(&[id])?;
        self.write_config(id, claimed_id, 0, seeds)
    }

    fn write_config(
        &self,
        id: &str,
        claimed_id: &str,
        port: u16,
        seeds: &str,
    ) -> Result<PathBuf, Fault> {
        let path = self.dir.join(format!("{id}.toml"));
        write(
            &path,
            &format!(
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
            ),
        )?;
        Ok(path)
    }
}

/// The first two nodes, as a list in TOML.
pub(crate) fn seeds(nodes: &[(String, u16)]) -> String {
    let seeds: Vec<_> = nodes
        .iter()
        .take(2)
        .map(|(_, port)| format!("\"127.0.0.1:{port}\""))
        .collect();
    seeds.join(", ")
}

fn write(path: &Path, text: &str) -> Result<(), Fault> {
    fs::write(path, text)
        .map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_authority_can_revoke_what_it_issued_in_an_earlier_run() -> Result<(), Fault> {
        let dir = tempfile::tempdir()?;
        let certificates = Certificates::open(dir.path().into(), "edge")?;
        certificates.make_nodes(&[("lb-1".into(), 7946), ("lb-2".into(), 7947)])?;

        let authority = Authority::load(certificates.authority_dir())?;
        assert_eq!(authority.issued().len(), 2);
        assert_eq!(authority.revoke_node(&NodeId::new("lb-2")?)?.len(), 1);
        Ok(())
    }
}
