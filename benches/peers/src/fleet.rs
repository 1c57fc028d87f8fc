//! A cluster of one system: most nodes in this process, some in processes of their own. Starts
//! them, waits for them, and collects their observations; measures nothing itself.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::SeqCst},
        mpsc::{Receiver, Sender, channel},
    },
    time::{Duration, Instant},
};

use tokio::runtime::{Builder, Runtime};

use crate::{
    Failure,
    child_node::ChildNode,
    machine,
    systems::{self, Node, Observation, Observer, Reporting, Setup, System},
    zones::{self, Zones},
};

/// What a cluster is to be like.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub nodes: usize,
    /// The last so many have processes of their own, so that they can be killed.
    pub children: usize,
    /// All start at the same moment, as soon as the first is there. Otherwise one after the other,
    /// over a gossip interval at least: those that start together tick together.
    pub at_once: bool,
    pub quiet: bool,
    pub reporting: Reporting,
}

pub struct Fleet {
    /// They go before the runtime that they run on.
    pub nodes: Vec<Box<dyn Node>>,
    /// Of each node in this process, by its number.
    pub observers: Vec<Observer>,
    pub begun: Instant,
    home: tempfile::TempDir,
    system: System,
    shape: Shape,
    port: u16,
    news: Receiver<Observation>,
    observations: Sender<Observation>,
    zones: Option<Arc<Zones>>,
    /// One for each zone.
    runtimes: Vec<Runtime>,
}

/// Each cluster of a process has ports of its own: those of the last may take a moment to become
/// free.
static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
const PORTS: u16 = 1_100;
/// How long nodes may take to find one another, and to come to rest.
const LIMIT: Duration = Duration::from_mins(1);
/// In clusters beyond this size, each join is followed by this pause for each member. Every member
/// verifies a joiner, and two cores never catch up if 1,000 nodes join back to back.
const PACED: (usize, Duration) = (256, Duration::from_micros(600));

/// The factor for time limits. Every node checks every other, so the work of forming grows with the
/// square.
pub fn patience(nodes: usize) -> u32 {
    u32::try_from(1 + (nodes / 300).pow(2)).unwrap_or(u32::MAX)
}

impl Fleet {
    pub fn start(system: System, shape: Shape) -> Result<Self, Failure> {
        Self::start_in(None, system, shape)
    }

    fn start_in(zones: Option<&Arc<Zones>>, system: System, shape: Shape) -> Result<Self, Failure> {
        let home = tempfile::tempdir()?;
        systems::prepare(system, home.path(), shape.nodes + 1)?; // one more may join
        let (observations, news) = channel();
        let mut fleet = Self {
            nodes: Vec::new(),
            observers: Vec::new(),
            begun: Instant::now(),
            home,
            system,
            shape,
            port: NEXT_PORT.fetch_add(PORTS, SeqCst),
            news,
            observations,
            zones: zones.cloned(),
            runtimes: Vec::new(),
        };
        let zone_count = if zones.is_some() { zones::COUNT } else { 1 };
        for first_node in 0..zone_count {
            fleet.enter_zone_of(first_node)?;
            fleet.runtimes.push(
                Builder::new_multi_thread()
                    .worker_threads(2)
                    .enable_all()
                    .build()?,
            );
        }
        fleet.start_nodes()?;
        Ok(fleet)
    }

    /// Starts one whose nodes see one another. Some systems now and then lose a newcomer until they
    /// compare everything; how often is measured elsewhere, and here they begin anew.
    pub fn formed(system: System, shape: Shape) -> Result<Self, Failure> {
        Self::formed_in(None, system, shape)
    }

    pub fn formed_in(
        zones: Option<&Arc<Zones>>,
        system: System,
        shape: Shape,
    ) -> Result<Self, Failure> {
        for _ in 0..2 {
            let fleet = Self::start_in(zones, system, shape)?;
            if fleet.until_all_see(shape.nodes, LIMIT * patience(shape.nodes)) {
                fleet.until_calm()?;
                return Ok(fleet);
            }
        }
        Err(format!(
            "{} nodes did not find one another in time, twice",
            shape.nodes
        )
        .into())
    }

    /// Moves this thread to a node's zone, and returns the zone's number.
    fn enter_zone_of(&self, node: usize) -> Result<usize, Failure> {
        let Some(zones) = &self.zones else {
            return Ok(0);
        };
        let zone = node % zones::COUNT;
        zones.enter(zone)?;
        Ok(zone)
    }

    fn start_nodes(&mut self) -> Result<(), Failure> {
        let here = self.shape.nodes - self.shape.children;
        self.begun = Instant::now();
        let pause = self.system.gossip_interval() / u32::try_from(here)?;
        let pace = if here > PACED.0 {
            PACED.1
        } else {
            Duration::ZERO
        };
        let mut starting = Vec::new();
        for number in 0..here {
            let zone = self.enter_zone_of(number)?;
            let runtime = &self.runtimes[zone];
            let setup = self.setup(number);
            let observer = Observer::new(&setup, self.observations.clone());
            self.observers.push(observer.clone());
            let node = systems::start(setup, observer);
            if self.shape.at_once && number > 0 {
                starting.push(runtime.spawn(node));
                continue;
            }
            self.nodes.push(runtime.block_on(node)?);
            if !self.shape.at_once {
                let pause = pause + pace * u32::try_from(number)?;
                runtime.block_on(async { tokio::time::sleep(pause).await });
            }
        }
        for node in starting {
            self.nodes.push(self.runtimes[0].block_on(node)??);
        }
        for number in here..self.shape.nodes {
            let node = self.start_child(number)?;
            self.nodes.push(node);
        }
        Ok(())
    }

    /// Starts a node that can be killed. A server has a process of its own as it is.
    fn start_child(&self, number: usize) -> Result<Box<dyn Node>, Failure> {
        let setup = self.setup(number);
        let observer = Observer::new(&setup, self.observations.clone());
        let zone = self.enter_zone_of(number)?;
        if self.nodes[0].process().is_some() {
            return self.runtimes[zone].block_on(systems::start(setup, observer));
        }
        let node = ChildNode::new(&setup, observer)?;
        node.start()?;
        Ok(Box::new(node))
    }

    /// Starts the last node again after a kill. Returns whether all see it within the limit.
    pub fn restart_last(&mut self, limit: Duration) -> Result<bool, Failure> {
        let last = self.nodes.len() - 1;
        self.nodes[last] = self.start_child(last)?;
        Ok(self.until_all_see(self.nodes.len(), limit))
    }

    /// The processes of the nodes that are never killed: the servers, or else this one.
    pub fn processes(&self) -> Vec<u32> {
        let servers: Vec<_> = self.nodes[..self.observers.len()]
            .iter()
            .filter_map(|node| node.process())
            .collect();
        if servers.is_empty() {
            vec![std::process::id()]
        } else {
            servers
        }
    }

    /// A process for one more node, which does not run yet.
    pub fn newcomer(&self) -> Result<ChildNode, Failure> {
        let setup = self.setup(self.shape.nodes);
        ChildNode::new(&setup, Observer::new(&setup, self.observations.clone()))
    }

    fn setup(&self, number: usize) -> Setup {
        Setup {
            system: self.system,
            number,
            nodes: self.shape.nodes,
            port: self.port,
            home: self.home.path().into(),
            quiet: self.shape.quiet,
            reporting: self.shape.reporting,
            has_zones: self.zones.is_some(),
        }
    }

    /// Waits until all nodes see so many, each at some moment; whether they do within the limit.
    pub fn until_all_see(&self, count: usize, limit: Duration) -> bool {
        let begun = Instant::now();
        self.nodes.iter().all(|node| {
            while node.sees() != count {
                if begun.elapsed() > limit {
                    return false;
                }
                self.rest(Duration::from_millis(2));
            }
            true
        })
    }

    /// Waits while the start still keeps the processors busy: some connect every pair, and all
    /// pairs are here.
    fn until_calm(&self) -> Result<(), Failure> {
        let own = std::process::id();
        let (begun, span) = (Instant::now(), Duration::from_secs(1));
        while begun.elapsed() < LIMIT * patience(self.shape.nodes) {
            let before = machine::processor_time(own)?;
            self.rest(span);
            if machine::processor_time(own)?.saturating_sub(before) < span {
                break;
            }
        }
        Ok(())
    }

    /// Takes observations until `enough` says so, or the limit is over; whether it was enough.
    pub fn listen(&self, limit: Duration, mut enough: impl FnMut(&Observation) -> bool) -> bool {
        let end = Instant::now() + limit;
        while let Ok(observation) = self
            .news
            .recv_timeout(end.saturating_duration_since(Instant::now()))
        {
            if enough(&observation) {
                return true;
            }
        }
        false
    }

    /// Lets time pass, and drops the observations of that time.
    pub fn rest(&self, span: Duration) {
        self.listen(span, |_| false);
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.nodes.clear();
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_timeout(Duration::from_secs(2));
        }
    }
}
