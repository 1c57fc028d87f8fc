//! Runs an issuer beside a node, whose roots, revocation lists (CRLs) and members it uses.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    Error, NodeStatus,
    proto::Protocol,
    types::{
        error::OneLine,
        roles::{FleetRoles, Roles},
    },
    wire::enrolment::{EnrolAnswer, EnrolRequest},
};
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;

use super::notice::{self, PendingHosts};
use crate::{
    driver::{Driver, running::Running},
    identity::{
        CurrentCredentials, Issuer, ListOutcome, Trust,
        enrolment::{
            decision::{GrantedCertificate, IssuerError},
            issuer_check::crls_signed_by,
            token_uses::TokenUses,
        },
    },
    net::enrolment::port::{Decide, IssuerPort},
    util::{clock, log_backoff::KeyedLogBackoff, sync::lock},
};

/// The maximum wait for the node's first sync, which brings the revocations that it has missed. An
/// issuer that reaches no peer must still renew; peers refuse what it wrongly grants to a revoked
/// node.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of members that a client gets as seeds, besides the issuer's own node.
const EXTRA_SEEDS: usize = 2;

struct IssuerService {
    issuer: Issuer,
    uses: TokenUses,
    credentials: CurrentCredentials,
    run: Weak<Running>,
    pending_hosts: Arc<PendingHosts>,
    /// The log's back-off, by whether the refusal was final.
    refusals: Mutex<KeyedLogBackoff<bool>>,
}

impl Driver {
    pub(crate) fn serve_issuer(&self, issuer: Issuer, socket: UdpSocket) -> Result<(), Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let now = clock::wall_now();
        let Some(dir) = self.setup().config.state_dir.clone() else {
            let reason = "it cannot remember which tokens were used".into();
            return Err(unusable_issuer(&issuer, reason, "set state-dir"));
        };

        // From now on the node passes the issuer's own CRL, which revokes nothing, to peers that
        // require one.
        self.add_authorities(vec![issuer.certificate().clone()]);
        let shared_credentials = run.crypto.credentials.clone();
        if shared_credentials.get().identity.lists().is_empty() {
            let reason = "its node has no revocation list".into();
            return Err(unusable_issuer(&issuer, reason, "set tls.crl"));
        }
        self.add_own_crl(&run, &issuer)?;

        let credentials = run.crypto.credentials.get();
        let key = issuer.server_key(credentials.identity.roots())?;
        let name = &issuer.info().name;
        let remedy = format!(
            "use the authority's current ca.pem, or run there: phalanx issuer renew {name} --out DIR"
        );
        if let Err(reason) = issuer.check_usable(&credentials.trust, now) {
            return Err(unusable_issuer(&issuer, reason, &remedy));
        }

        let uses = TokenUses::open(&dir.join("tokens"), now)?;
        let port = {
            let _context = run.runtime.enter();
            IssuerPort::new(socket, key, shared_credentials.clone())?
        };

        lock(&self.settings).renewals.issuer_expiry = Some(issuer.info().not_after);
        self.enrolment.request_revocation_check(); // it may have been revoked while it was off

        let pending_hosts = Arc::<PendingHosts>::default();
        run.spawn(notice::announce(
            Arc::downgrade(&run),
            issuer.info().clone(),
            Arc::clone(&pending_hosts),
        ));

        let service = IssuerService {
            issuer,
            uses,
            credentials: shared_credentials,
            run: Arc::downgrade(&run),
            pending_hosts,
            refusals: Mutex::default(),
        };
        let mut synced = run.synced();
        run.spawn(async move {
            let _ = timeout(SYNC_TIMEOUT, synced.wait_for(Option::is_some)).await;

            let info = service.issuer.info();
            tracing::info!(
                target: "phalanx::driver::identity::enrolment::issuing",
                issuer = info.name,
                address = info.address,
                "the issuer serves"
            );

            let decide: Arc<Decide> =
                Arc::new(move |remote, chain, request| service.answer(remote, chain, request));
            port.serve(decide).await;
        });

        Ok(())
    }

    /// Activates the issuer's own CRL, which revokes nothing, if `tls.crl` was published without
    /// it.
    fn add_own_crl(&self, run: &Running, issuer: &Issuer) -> Result<(), Error> {
        let crl = issuer.empty_crl()?;
        let mut settings = lock(&self.settings);
        let Some(current) = &settings.identity else {
            return Ok(());
        };

        if let ListOutcome::Newer(identity) = current.with_list_of_peer(&crl, &[]) {
            run.reload_trust(&identity, settings.policy)?;
            settings.set_identity(*identity);
        }
        Ok(())
    }
}

fn unusable_issuer(issuer: &Issuer, reason: String, remedy: &str) -> Error {
    Error::Identity {
        what: format!("issuer {}", issuer.info().name),
        fault: reason,
        remedy: remedy.into(),
        source: None,
    }
}

impl IssuerService {
    fn answer(
        &self,
        remote: SocketAddr,
        chain: &[CertificateDer<'static>],
        request: &EnrolRequest,
    ) -> EnrolAnswer {
        let credentials = Arc::clone(&self.credentials.get());
        let granted = match self.decide(&credentials.trust, chain, request) {
            Ok(granted) => granted,
            Err(error) => {
                let crls = if error.is_revocation() {
                    credentials.identity.crl_ders()
                } else {
                    Vec::new()
                };
                return EnrolAnswer {
                    lists: crls,
                    ..self.refuse(remote, request, error)
                };
            }
        };
        let GrantedCertificate { chain, node, token } = granted;

        let mut answer = EnrolAnswer {
            chain: to_bytes(&chain),
            seeds: self.seeds(remote),
            ..EnrolAnswer::default()
        };

        if let Some(token_serial) = token {
            tracing::info!(
                target: "phalanx::driver::identity::enrolment::issuing",
                %node,
                token_serial,
                %remote,
                "a token has enrolled a node"
            );
            answer.roots = to_bytes(credentials.identity.roots());
            answer.lists = credentials.identity.crl_ders();
            answer.roles = self.roles();
            self.pending_hosts.add(node, chain);
        } else if request.is_trial {
            // A trial request only checks whether the issuer would renew, and is not logged. No
            // certificate may be issued without a log line, so the node's is removed from the
            // chain.
            answer.chain.remove(0);
        } else {
            tracing::info!(
                target: "phalanx::driver::identity::enrolment::issuing",
                %node,
                %remote,
                "a node's certificate was renewed"
            );
            let crls = credentials.identity.crl_ders();
            answer.lists = crls_signed_by(self.issuer.certificate(), &crls);
        }

        answer
    }

    fn decide(
        &self,
        trust: &Trust,
        chain: &[CertificateDer<'static>],
        request: &EnrolRequest,
    ) -> Result<GrantedCertificate, IssuerError> {
        // A CRL that revokes this node never becomes active here, so the decision would not
        // notice it.
        if self.driver().is_some_and(|driver| driver.is_revoked()) {
            return Err(IssuerError::Failed("that issuer is revoked".into()));
        }

        let now = clock::wall_now();
        self.issuer
            .decide(trust, &self.uses, (chain, &request.csr), now)
    }

    fn refuse(
        &self,
        remote: SocketAddr,
        request: &EnrolRequest,
        error: IssuerError,
    ) -> EnrolAnswer {
        let (is_final, reason) = match error {
            IssuerError::Final(reason) => (true, reason.to_string()),
            IssuerError::Failed(reason) => (false, reason),
        };

        let repeats = if request.is_trial {
            None
        } else {
            lock(&self.refusals).record(is_final, clock::monotonic())
        };
        if let Some(times) = repeats {
            tracing::warn!(
                target: "phalanx::driver::identity::enrolment::issuing",
                times,
                %remote,
                reason = %OneLine(&reason),
                advice = "if a token was used already, and not by you, revoke its node",
                "the issuer has refused a token or certificate"
            );
        }

        EnrolAnswer {
            reason,
            is_final,
            ..EnrolAnswer::default()
        }
    }

    fn driver(&self) -> Option<Arc<Driver>> {
        self.run.upgrade()?.driver()
    }

    fn roles(&self) -> Option<FleetRoles> {
        let setup = self.driver()?.setup();
        if setup.config.roles == Roles::Off {
            return None;
        }

        Some(FleetRoles {
            mode: setup.config.roles,
            guard_types: setup.config.guard_types.iter().cloned().collect(),
        })
    }

    fn seeds(&self, client: SocketAddr) -> Vec<SocketAddr> {
        let Some(run) = self.run.upgrade() else {
            return Vec::new();
        };

        run.prepare_address_for(client);

        let members = run.read_core(Protocol::nodes).unwrap_or_default();
        let mut peers: Vec<_> = members
            .into_values()
            .filter(|member| {
                member.status == NodeStatus::Alive && member.address != run.advertised()
            })
            .collect();
        // The members that have run longest are the likeliest to be there at the client's next
        // start.
        peers.sort_by_key(|member| member.epoch);

        let peer_seeds = peers.iter().take(EXTRA_SEEDS).map(|member| member.address);
        [run.advertised()].into_iter().chain(peer_seeds).collect()
    }
}

fn to_bytes(certificates: &[CertificateDer<'_>]) -> Vec<Bytes> {
    certificates
        .iter()
        .map(|der| Bytes::copy_from_slice(der))
        .collect()
}
