//! Two HAProxy processes in front of one backend, each the peer of its own agent.

use std::{fs, net::SocketAddr};

use crate::{
    agents::{Agent, Desk, reserved_port},
    http::{Backend, Client},
    programs::Program,
    wait::until,
};

const NODES: [(&str, &str); 2] = [("lb-1", "haproxy-1"), ("lb-2", "haproxy-2")];

pub(crate) struct Peers {
    pub(crate) programs: Vec<Program>,
    pub(crate) agents: Vec<Agent>,
    pub(crate) backend: Backend,
    pub(crate) desk: Desk,
}

impl Peers {
    /// Starts both with `sections`, whose ports are those of `docs/limits.md`. `None` if HAProxy is not installed.
    pub(crate) async fn start(sections: &str) -> Option<Self> {
        let backend = Backend::start("web-1").await;
        let mut peers = Self { programs: Vec::new(), agents: Vec::new(), backend, desk: Desk::new() };
        for (node, name) in NODES {
            let mut program =
                Program::haproxy(&peers.desk, name, &[peers.backend.clone(), peers.backend.clone()])?;
            let port = reserved_port();
            peers.configure(&program, sections, port);
            let seeds: Vec<_> = peers.agents.iter().map(|agent| &agent.address).collect();
            let cluster = format!("bind-port = 0\nseeds = {seeds:?}");
            peers.desk.configure(node, &cluster, &format!("[haproxy-peer]\nlisten = {}", port.port()));
            peers.agents.push(peers.desk.start_configured(node).await);
            program.start().await;
            peers.programs.push(program);
        }
        for (node, _) in NODES {
            until("HAProxy has resynced", || peers.desk.log(node).contains("a stick table is summed")).await;
        }
        Some(peers)
    }

    fn configure(&self, Program { name, front, .. }: &Program, sections: &str, agent: SocketAddr) {
        let text = format!(
            "global\nstats socket unix@{name}.sock level admin\nmaxconn 200\n\
             defaults\nmode http\ntimeout connect 60s\ntimeout client 120s\ntimeout server 120s\n\
             backend web\nserver web-1 @WEB\n{sections}"
        )
        .replace(":8080", &front.to_string())
        .replace("127.0.0.1:8949", &agent.to_string())
        .replace("127.0.0.1:8950", &reserved_port().to_string())
        .replace("@WEB", &self.backend.address.to_string());
        fs::write(self.desk.path(&format!("{name}.cfg")), text).unwrap();
    }

    pub(super) fn client(&self, index: usize) -> Client {
        Client::new(self.programs[index].name, self.programs[index].front)
    }

    /// Sends each HAProxy its number of requests.
    pub(crate) async fn request(&self, path: &str, counts: [u32; 2]) {
        for (index, count) in counts.into_iter().enumerate() {
            for _ in 0..count {
                self.client(index).get(path).await.unwrap();
            }
        }
    }

    /// A value of the first entry that `show table` prints.
    pub(super) fn value(&self, index: usize, table: &str, data_type: &str) -> Option<u64> {
        self.field(index, table, data_type)?.parse().ok()
    }

    pub(super) fn field(&self, index: usize, table: &str, name: &str) -> Option<String> {
        let shown = self.programs[index].ask_haproxy(&format!("show table {table}"));
        let field = shown.split_whitespace().find(|field| field.split(['(', '=']).next() == Some(name))?;
        Some(field.split_once('=')?.1.into())
    }

    pub(crate) async fn both_show(&self, table: &str, data_type: &str, value: u64) {
        let shows = |index| self.value(index, table, data_type) == Some(value);
        until(&format!("{data_type} of {table} is {value}"), || shows(0) && shows(1)).await;
    }

    pub(crate) fn kill_second_agent(&mut self) {
        let _ = self.agents[1].child.kill();
        let _ = self.agents[1].child.wait();
    }

    pub(super) async fn restart_second_agent(&mut self) {
        self.kill_second_agent();
        self.agents[1] = self.desk.start_configured(NODES[1].0).await;
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (agent, program) in self.agents.iter().zip(&self.programs) {
                println!("--- {}\n{}{}", agent.name, self.desk.log(&agent.name), program.log());
                println!("{}", program.ask_haproxy("show table phalanx/ip; show table phalanx/ip_fleet"));
            }
        }
    }
}
