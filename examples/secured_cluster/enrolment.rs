//! A new host joins with nothing but a token, and a thief who has copied the token comes too late.

use std::{fs, net::UdpSocket};

use phalanx::{
    Cluster, Config, NodeId,
    certs::{TokenTerms, Validity},
};

use crate::{
    Fault,
    certificates::Certificates,
    notes::{now, span},
    report::Check,
    story::{SOON, Story},
};

const ISSUER: &str = "issuer";
const NEWCOMER: &str = "lb-new";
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

impl Story {
    pub(crate) async fn enrolment(&mut self, certificates: &Certificates) -> Result<(), Fault> {
        self.report.act("A new host enrols");
        let issuer = self.start_issuer(certificates).await?;
        let token = certificates
            .authority
            .create_token(&TokenTerms::for_node(NodeId::new(NEWCOMER)?))?;
        certificates
            .authority
            .write_to(certificates.authority_dir())?;
        token.write_to(self.dir.join("lb-new.token"))?;
        let config = self.dir.join("lb-new.toml");
        fs::write(&config, SETTINGS)?;

        let started_at = self.fleet.start(NEWCOMER, &config)?;
        self.alive.insert(NEWCOMER.into());
        let alive = self.alive.clone();
        let sees_it = |view: String| view.contains(NEWCOMER) && view.contains(ISSUER);
        let joined = self.fleet.until(SOON * 2, |journal| {
            alive
                .iter()
                .all(|node| journal.view(node).is_some_and(sees_it))
                .then(now)
        });
        let measured = joined.await.map(|at| span(started_at, at));
        let text = format!("{NEWCOMER} has only a token: it gets a certificate, and all see it");
        self.report.check(
            Check::Enrolled,
            measured.is_some(),
            &text,
            &measured.unwrap_or_default(),
        );

        let started_at = now();
        let refusal = token
            .enrol(self.dir.join("thief"))
            .await
            .err()
            .map(|error| error.to_string());
        let is_refused = refusal
            .as_ref()
            .is_some_and(|words| words.contains("used already"));
        self.report.check(
            Check::TokenUsed,
            is_refused,
            "a thief shows the same token, and is refused",
            &span(started_at, now()),
        );
        self.report.quote(
            "thief",
            &refusal.unwrap_or_else(|| "got a certificate".into()),
        );
        Ok(issuer.stop().await?)
    }

    /// Runs an issuer in this process. It has an intermediate key, so the root's can stay offline.
    async fn start_issuer(&self, certificates: &Certificates) -> Result<Cluster, Fault> {
        let (authority, socket) = (&certificates.authority, UdpSocket::bind("127.0.0.1:0")?);
        let address = socket.local_addr()?.to_string();
        let issuer = authority.create_issuer("local", &address, Validity::days(400))?;
        let members = self
            .nodes
            .iter()
            .filter(|(name, _)| self.alive.contains(name));
        let mut config = Config::default();
        config.enabled = true;
        config.bind_address = [127, 0, 0, 1].into();
        config.bind_port = 0;
        config.seeds = members
            .take(2)
            .map(|(_, port)| format!("127.0.0.1:{port}"))
            .collect();
        config.identity = Some(
            authority
                .issue(&NodeId::new(ISSUER)?)?
                .with_crl_pem(&authority.crl_pem())?,
        );
        config.state_dir = Some(self.dir.join(ISSUER));
        config.tags.extend([issuer.tag()]);
        let node = Cluster::new(config)?;
        node.start().await?;
        node.serve_issuer(issuer, socket)?;
        self.report
            .tell(&format!("an issuer serves at {address}"), "");
        Ok(node)
    }
}
