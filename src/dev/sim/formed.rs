//! Starts large clusters already formed, with equal member tables and open connections, skipping joins and handshakes.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    NodeId,
    dev::sim::{
        Pid, Step, World,
        link::{EndState, SimConn},
        micros,
        network::KEEP_ALIVE,
        view::address_number,
    },
    proto::testing::preformed::Formed,
};

/// The age of the cluster at the start.
const AGE: Duration = Duration::from_secs(60);

impl World {
    /// Starts a cluster of `count` nodes that know one another, each with the connections that its core would
    /// dial ahead of need.
    pub(crate) fn start_formed(&mut self, count: usize) -> Vec<NodeId> {
        assert!(self.names.is_empty(), "a cluster is formed in an empty world");
        let names: Vec<_> = (0..count)
            .map(|number| {
                let id = NodeId::new(format!("n{number:05}")).expect("a short name of letters and digits");
                self.names.push(id.clone());
                self.start_process_of(id.clone(), address_number(number), Vec::new(), AGE);
                id
            })
            .collect();
        let mut formed = Formed::of(self.procs.iter().map(|process| &process.core), self.link.delay * 2);
        for pid in 0..count {
            formed.admit(&mut self.procs[pid].core);
        }
        let links = self.draw_links();
        for (pid, linked) in links.iter().enumerate() {
            let now = self.now_of(pid);
            formed.link(&mut self.procs[pid].core, linked, now);
        }
        self.connect_formed(&links);
        names
    }

    /// The peers that each process is connected to. Names are numbered, so that a rank equals a `Pid`.
    fn draw_links(&mut self) -> Vec<BTreeSet<Pid>> {
        let mut links = vec![BTreeSet::new(); self.procs.len()];
        for pid in 0..links.len() {
            for peer in self.procs[pid].core.choose_overlay() {
                let other = self.pid_of(&peer);
                links[pid].insert(other);
                links[other].insert(pid);
            }
        }
        links
    }

    fn connect_formed(&mut self, links: &[BTreeSet<Pid>]) {
        for (pid, others) in links.iter().enumerate() {
            for &other in others.range(pid + 1..) {
                let number = self.conns.len();
                let mut conn = SimConn::new([pid, other], self.now);
                conn.ends = [EndState::Open; 2];
                self.conns.push(conn);
                for (one, peer) in [(pid, other), (other, pid)] {
                    let peer = self.procs[peer].id.clone();
                    self.procs[one].conns.insert(peer, number);
                }
                let phase = Duration::from_micros(self.rng.u64(..micros(KEEP_ALIVE)));
                self.at(phase, Step::KeepAlive(number));
            }
        }
    }

    pub(crate) fn connections_made(&self) -> u64 {
        self.conns.len() as u64
    }

    /// Whether all running nodes have the same member table, with each of them alive, and whether they have the same
    /// store.
    pub(crate) fn convergence(&self) -> (bool, bool) {
        let mut cores = self.procs.iter().filter(|process| process.is_running()).map(|process| &process.core);
        let Some(first) = cores.clone().next() else { return (true, true) };
        let (table, store) = first.fingerprint();
        let same_store = cores.clone().all(|core| core.fingerprint().1 == store);
        let same_table = cores.clone().all(|core| core.fingerprint().0 == table);
        let alive = first.alive();
        let mut complete =
            || cores.all(|core| core.alive() == alive && alive.contains(&core.local_node().node_id));
        (same_table && complete(), same_store)
    }
}
