//! A node's work as a load balancer: it uses every table, with a bounded set of keys.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use phalanx::{
    Cluster,
    lb::{
        Backend, Counters, Fleet,
        conntrack::{Conntrack, Flow, FlowKey},
        drain::Drain,
        health::Health,
    },
};

use crate::{Result, maps::Maps};

const BACKENDS: u8 = 8;
const FLOWS: u16 = 64;
const PACKET_LEN: u64 = 1_000;
/// The period of circuits and counter windows, which thus end within the quiet minute.
const PERIOD: Duration = Duration::from_secs(10);
/// A backend with this address fails its health checks. Nothing is ever sent to a backend.
const BROKEN: &str = "192.0.2.1:81";
const WORKING: &str = "192.0.2.1:80";

pub(crate) struct Tables {
    fleet: Fleet,
    flows: Conntrack,
    counters: Counters,
    maps: Maps,
}

impl Tables {
    pub(crate) fn attach(cluster: &Cluster) -> Result<Self> {
        let (fleet, flows) = (Fleet::attach(cluster)?, Conntrack::attach(cluster)?);
        Ok(Self {
            fleet,
            flows,
            counters: Counters::attach(cluster)?,
            maps: Maps::attach(cluster)?,
        })
    }

    /// Checks backends and keeps this node's flows alive, in quiet minutes too.
    pub(crate) fn tick(&mut self) -> Result {
        for name in (0..BACKENDS).map(backend) {
            drop(
                self.fleet
                    .takes_requests(&name)
                    .then(|| self.fleet.opened(&name)),
            );
            if self.fleet.health().should_check(&name) {
                let is_broken = self.fleet.backends().get(&name) == Some(Backend::at(BROKEN));
                let health = if is_broken {
                    Health::unhealthy("refused")
                } else {
                    Health::healthy()
                };
                self.fleet.health().report(&name, health)?;
            }
        }
        for key in (0..FLOWS).map(flow) {
            if self.flows.lookup(&key).is_some_and(|view| view.is_own) {
                _ = self.flows.route(&key, PACKET_LEN);
            }
        }
        self.maps.tick()
    }

    pub(crate) fn change(&self, seed: u64) -> Result {
        let mut rng = fastrand::Rng::with_seed(seed);
        let name = backend(rng.u8(..BACKENDS));
        match rng.u8(..12) {
            0 => self
                .fleet
                .backends()
                .set(name, Backend::at(if rng.bool() { BROKEN } else { WORKING }))?,
            1 => _ = self.fleet.backends().remove(name)?,
            2 => {
                _ = self
                    .fleet
                    .drains()
                    .start(name, Drain::new("web", "soak", "maintenance"))?;
            }
            3 | 4 => _ = self.fleet.drains().cancel(name)?,
            5 => self.fleet.circuits().open(name, 0.6, PERIOD)?,
            6 => self.counters.set("connections", rng.u64(..1_000))?,
            7 => self.counters.add("requests", 1, PERIOD)?,
            8 => _ = (0..FLOWS).any(|number| self.flows.remove(&flow(number))),
            _ => self.receive_packet(flow(rng.u16(..FLOWS)))?,
        }
        self.maps.change(rng.u64(..))
    }

    /// Takes a flow over, or opens it if no node has it.
    fn receive_packet(&self, key: FlowKey) -> Result {
        if self.flows.route(&key, PACKET_LEN).is_none() {
            self.flows.insert(key, Flow::new(Some(WORKING.parse()?)));
        }
        Ok(())
    }

    /// The rows on which all nodes must agree.
    pub(crate) fn rows(&self) -> BTreeMap<String, String> {
        let mut rows = self.maps.rows();
        for name in (0..BACKENDS).map(backend) {
            rows.insert(
                format!("entry of {name}"),
                format!("{:?}", self.fleet.backends().get(&name)),
            );
            rows.insert(
                format!("health of {name}"),
                format!("{:?}", self.fleet.health().status(&name).status),
            );
            rows.insert(
                format!("circuit of {name}"),
                format!("{:?}", self.fleet.circuits().state(&name)),
            );
            rows.insert(
                format!("drain of {name}"),
                format!("{:?}", self.fleet.drains().status(&name).state),
            );
        }
        for name in ["connections", "requests"] {
            rows.insert(
                format!("sum of {name}"),
                self.counters.sum(name).to_string(),
            );
        }
        for (key, view) in self.flows.all() {
            rows.insert(format!("owner of {key}"), view.owner.to_string());
        }
        rows
    }
}

fn backend(number: u8) -> String {
    format!("web-{number}")
}

fn flow(number: u16) -> FlowKey {
    FlowKey::tcp(
        SocketAddr::from(([192, 0, 2, 7], 40_000 + number)),
        SocketAddr::from(([192, 0, 2, 2], 443)),
    )
}
