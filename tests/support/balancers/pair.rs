//! Two balancers of one kind in front of one backend, each with its agent.

use std::net::SocketAddr;

use serde_json::json;

use super::{
    manual::{self, Kind},
    request::Request,
};
use crate::{
    agents::{Agent, Desk, reserved_port},
    http::Backend,
    programs::Program,
    wait::until,
};

const NODES: [&str; 2] = ["lb-1", "lb-2"];

pub(crate) struct Pair {
    pub(crate) programs: Vec<Program>,
    pub(crate) agents: Vec<Agent>,
    pub(crate) backend: Backend,
    pub(crate) desk: Desk,
}

impl Pair {
    /// Starts the balancers as documented, without rules. `None` if the program is not installed.
    pub(crate) async fn start(kind: Kind) -> Option<Self> {
        Self::start_with(kind, |configuration| configuration).await
    }

    pub(crate) async fn start_with(kind: Kind, edit: impl Fn(String) -> String) -> Option<Self> {
        let backend = Backend::start("web-1").await;
        let mut pair = Self { programs: Vec::new(), agents: Vec::new(), backend, desk: Desk::new() };
        let setting = if kind == Kind::Envoy { "limits-envoy" } else { "limits-http" };
        for name in NODES {
            let (port, dir) = (reserved_port(), pair.desk.path(&format!("{name}-balancer")));
            pair.programs.push(manual::program(kind, &dir, port, pair.backend.address, &edit)?);
            let seeds: Vec<_> = pair.agents.iter().map(|agent| &agent.address).collect();
            pair.desk.configure(
                name,
                &format!("bind-port = 0\nseeds = {seeds:?}"),
                &format!("{setting} = '{port}'\nlimits-trusted-proxies = ['127.0.0.7']"),
            );
            pair.agents.push(pair.desk.start_configured(name).await);
        }
        for (program, agent) in pair.programs.iter_mut().zip(&pair.agents) {
            program.start().await;
            Request::get("/").until(program.front, 200).await;
            until("the agents see each other", || pair.desk.status(agent, &NODES) == ["alive"; 2]).await;
        }
        Some(pair)
    }

    pub(crate) fn fronts(&self) -> [SocketAddr; 2] {
        [0, 1].map(|index| self.programs[index].front)
    }

    /// Runs `phalanx` at the first agent.
    #[track_caller]
    pub(crate) fn order(&self, arguments: &[&str]) -> String {
        self.desk.ok(&self.agents[0], arguments)
    }

    /// Runs `phalanx limits set`, and waits until both agents have the rule.
    pub(crate) async fn set(&self, arguments: &[&str]) {
        self.order(&[&["limits", "set"], arguments].concat());
        let rules =
            |index: usize| self.agents[index].connect().ask(&json!({ "command": "limits" }))["rules"].take();
        until("both agents have the rule", || rules(0) == rules(1)).await;
    }

    pub(crate) fn kill_agent(&mut self, index: usize) {
        let _ = self.agents[index].child.kill();
        let _ = self.agents[index].child.wait();
    }

    pub(crate) async fn restart_agent(&mut self, index: usize) {
        self.kill_agent(index);
        self.agents[index] = self.desk.start_configured(NODES[index]).await;
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (agent, program) in self.agents.iter().zip(&self.programs) {
                println!("--- {}\n{:.4000}\n{:.4000}", agent.name, self.desk.log(&agent.name), program.log());
            }
        }
    }
}
