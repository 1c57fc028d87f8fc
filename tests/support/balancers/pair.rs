//! Two balancers of one kind in front of one backend, each with its agent.

use std::net::SocketAddr;

use serde_json::json;

use crate::support::{
    agents::{Agent, Desk},
    balancers::{Program, http::Backend},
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
    /// Starts two agents that see each other, and the balancer that `program` makes for each node.
    /// `None` if it makes none.
    pub(crate) async fn start(
        program: impl Fn(&Desk, &str, &Backend) -> Option<Program>,
    ) -> Option<Self> {
        let backend = Backend::start("web-1").await;
        let mut pair = Self {
            programs: Vec::new(),
            agents: Vec::new(),
            backend,
            desk: Desk::new(),
        };
        for name in NODES {
            let program = program(&pair.desk, name, &pair.backend)?;
            let seeds: Vec<_> = pair.agents.iter().map(|agent| &agent.address).collect();
            pair.desk.configure(
                name,
                &format!("bind-port = 0\nseeds = {seeds:?}"),
                &program.table,
            );
            pair.agents.push(pair.desk.start_configured(name).await);
            pair.programs.push(program);
        }
        for (program, agent) in pair.programs.iter_mut().zip(&pair.agents) {
            program.start().await;
            until("the agents see each other", || {
                pair.desk.status(agent, &NODES) == ["alive"; 2]
            })
            .await;
            // Keepers change while a new fleet syncs, and may allow a request of that moment twice.
            until("the agent is synced", || {
                pair.desk.json(agent, &["info"])["info"]["synced"] == true
            })
            .await;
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
        let rules = |index: usize| {
            self.agents[index]
                .connect()
                .ask(&json!({ "command": "limits" }))["rules"]
                .take()
        };
        until("both agents have the rule", || rules(0) == rules(1)).await;
    }

    /// A closure that calls this owns the whole pair. With `agents` alone, the balancers would end
    /// at once.
    pub(crate) fn kill_agent(&mut self, index: usize) {
        self.agents[index].kill();
    }

    pub(crate) async fn restart_agent(&mut self, index: usize) {
        self.desk.restart(&mut self.agents[index]).await;
    }
}
