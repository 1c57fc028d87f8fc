//! A new host joins with only a token. A thief who has copied the token is refused afterwards.

use std::{collections::BTreeSet, fs, net::UdpSocket};

use phalanx::{
    Cluster, Config, NodeId,
    certs::{TokenTerms, Validity},
};

use crate::{
    BoxError,
    certificates::{Certificates, SEED_COUNT},
    demo::{Demo, STEP_TIMEOUT},
    fleet::Journal,
    messages::{format_elapsed, format_optional_elapsed, now},
    report::Check,
};

const ISSUER: &str = "issuer";
const NEW_NODE: &str = "lb-new";
/// The node's key, certificate and roots go into its state directory. It learns its seeds from the
/// issuer.
const SETTINGS: &str = "\
[cluster]
enabled = true
bind-address = \"127.0.0.1\"
bind-port = 0
state-dir = \"lb-new\"
tls.token-file = \"lb-new.token\"
";

impl Demo {
    pub(crate) async fn enrol_new_host(
        &mut self,
        certificates: &Certificates,
    ) -> Result<(), BoxError> {
        self.report.heading("A new host enrols");
        let issuer = self.start_issuer(certificates).await?;

        let authority = &certificates.authority;
        let node_id = NodeId::new(NEW_NODE)?;
        let params = TokenTerms::for_node(node_id);
        let token = authority.create_token(&params)?;
        authority.write_to(certificates.authority_dir())?;
        token.write_to(self.dir.join("lb-new.token"))?;

        let config = self.dir.join("lb-new.toml");
        fs::write(&config, SETTINGS)?;

        // The first use of the token enrols the host.
        let started_at = self.fleet.start(NEW_NODE, &config)?;
        self.alive.insert(NEW_NODE.into());
        let join_time = |journal: &Journal| now_if_joined(journal, &self.alive);
        let joined_at = self.fleet.wait_for(STEP_TIMEOUT * 2, join_time).await;

        let passed = joined_at.is_some();
        let text = format!("{NEW_NODE} has only a token: it gets a certificate, and all see it");
        let detail = format_optional_elapsed(started_at, joined_at);
        self.report.check(Check::Enrolled, passed, &text, &detail);

        // The second use is refused.
        let started_at = now();
        let outcome = match token.enrol(self.dir.join("thief")).await {
            Ok(_) => "got a certificate".into(),
            Err(error) => error.to_string(),
        };

        let passed = outcome.contains("used already");
        let text = "a thief shows the same token, and is refused";
        let detail = format_elapsed(started_at, now());
        self.report.check(Check::TokenUsed, passed, text, &detail);
        self.report.quote("thief", &outcome);

        issuer.stop().await?;
        Ok(())
    }

    /// Runs an issuer in this process. It has an intermediate key, so the root's can stay offline.
    async fn start_issuer(&self, certificates: &Certificates) -> Result<Cluster, BoxError> {
        let authority = &certificates.authority;
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        let address = socket.local_addr()?.to_string();
        let issuer = authority.create_issuer("local", &address, Validity::days(400))?;

        let node_id = NodeId::new(ISSUER)?;
        let identity = authority.issue(&node_id)?;
        let identity = identity.with_crl_pem(&authority.crl_pem())?;

        let members = self
            .nodes
            .iter()
            .filter(|(name, _)| self.alive.contains(name));

        let mut config = Config::default();
        config.enabled = true;
        config.bind_address = [127, 0, 0, 1].into();
        config.bind_port = 0;
        config.seeds = members
            .take(SEED_COUNT)
            .map(|(_, port)| format!("127.0.0.1:{port}"))
            .collect();
        config.identity = Some(identity);
        config.state_dir = Some(self.dir.join(ISSUER));
        config.tags.extend([issuer.tag()]);

        let node = Cluster::new(config)?;
        node.start().await?;
        node.serve_issuer(issuer, socket)?;

        let text = format!("an issuer serves at {address}");
        self.report.event(&text, "");
        Ok(node)
    }
}

/// Returns the current time, once all `nodes` see the new host and the issuer.
fn now_if_joined(journal: &Journal, nodes: &BTreeSet<String>) -> Option<u64> {
    if nodes.iter().all(|node| sees_new_nodes(journal, node)) {
        Some(now())
    } else {
        None
    }
}

/// Whether a node sees both the new host and the issuer alive.
fn sees_new_nodes(journal: &Journal, node: &str) -> bool {
    journal
        .format_view(node)
        .is_some_and(|view| view.contains(NEW_NODE) && view.contains(ISSUER))
}
