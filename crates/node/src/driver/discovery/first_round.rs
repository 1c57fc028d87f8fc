//! Contacts the seeds, the known peers and the application's seed sources when a run starts.

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use phalanx_proto::{Error, proto::Protocol};
use tokio::time::timeout;

use super::{
    advertise,
    seeds::{self, SeedOrigin, SeedOutcome},
};
use crate::{
    SeedSource,
    driver::{Driver, FIRST_ROUND_TIMEOUT, running::Running},
    util::sync::lock,
};

#[derive(Default)]
pub(in crate::driver) struct SeedSources {
    registered: Vec<Arc<dyn SeedSource>>,
    /// The id of the run that has started to query them.
    queried_by_run: u64,
}

impl Driver {
    pub(crate) fn add_seed_source(&self, source: Arc<dyn SeedSource>) {
        let mut sources = lock(&self.seed_sources);
        sources.registered.push(Arc::clone(&source));

        // Checked under the lock: a concurrent start has either read the list already or will see
        // this source.
        if let Some(run) = self.run()
            && run.run_id == sources.queried_by_run
        {
            let (first_outcome, _) = tokio::sync::mpsc::channel(1); // nobody waits for it
            let origin = SeedOrigin::Source(source);
            run.spawn(seeds::contact(Arc::downgrade(&run), origin, first_outcome));
        }
    }

    /// Waits until a seed admits this node, a peer connects, all seeds have failed, or
    /// `FIRST_ROUND_TIMEOUT` is over.
    ///
    /// A duplicate node id is an error only if no seed admits us: one bad member must not keep
    /// others from starting.
    pub(in crate::driver) async fn first_round(
        self: &Arc<Self>,
        run: &Arc<Running>,
    ) -> Result<(), Error> {
        run.wait_for_first_claim().await?;

        let mut origins: Vec<_> = {
            let mut sources = lock(&self.seed_sources);
            sources.queried_by_run = run.run_id;
            let registered = sources.registered.iter().cloned();
            registered.map(SeedOrigin::Source).collect()
        };

        #[cfg(feature = "authority")]
        let has_sources = !origins.is_empty();

        let known_peers: Vec<_> = run.peers.all().into_iter().map(|(peer, _)| peer).collect();
        if !known_peers.is_empty() {
            origins.push(SeedOrigin::KnownPeers(known_peers));
        }
        #[cfg(feature = "authority")]
        {
            let issuers_seeds = self.seeds_of_issuer();
            lock(&run.seed_tracker).has_no_own_seeds = !issuers_seeds.is_empty() && !has_sources;
            origins.extend(issuers_seeds);
        }

        let mut outcomes = self.start_background(run, origins);
        run.step(Protocol::start_peer_search);

        let any_seed_joined = async {
            while let Some(outcome) = outcomes.recv().await {
                if matches!(outcome, SeedOutcome::Joined(_)) {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            _ = timeout(FIRST_ROUND_TIMEOUT, any_seed_joined) => {}
            () = run.first_connection() => {}
        }

        let Some(incumbent) = run.duplicate_address() else {
            run.has_passed_first_round.store(true, SeqCst);
            return Ok(());
        };

        #[cfg(feature = "authority")]
        self.enrol_as_clone().await;
        Err(Error::DuplicateNodeId {
            node_id: self.node_id(),
            incumbent,
        })
    }

    pub(in crate::driver) async fn advertised_ip(&self) -> Option<IpAddr> {
        let setup = self.setup();
        let configured = setup.checked.advertise.as_ref()?;
        advertise::resolve_first(configured, setup.config.bind_address).await
    }
}
