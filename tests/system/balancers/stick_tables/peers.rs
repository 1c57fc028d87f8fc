//! Two HAProxy processes in front of one backend, each the peer of its own agent.

use crate::support::{
    balancers::{Program, http::Client, pair::Pair},
    ports::reserved_port,
    wait::until,
};

impl Pair {
    /// Starts both with `sections`, whose ports are those of the manual. `None` if HAProxy is
    /// not installed.
    pub(crate) async fn of_peers(sections: &str) -> Option<Self> {
        let pair = Self::start(|desk, node, backend| {
            let name = if node == "lb-1" { "haproxy-1" } else { "haproxy-2" };
            let mut program = Program::haproxy(desk, name, &[backend.clone(), backend.clone()])?;
            let agent = reserved_port();
            let text = format!(
                "global\nstats socket unix@{name}.sock level admin\nmaxconn 200\n\
                 defaults\nmode http\ntimeout connect 60s\ntimeout client 120s\ntimeout server 120s\n\
                 backend web\nserver web-1 @WEB\n{sections}"
            )
            .replace(":8080", &program.front.to_string())
            .replace("127.0.0.1:8949", &agent.to_string())
            .replace("127.0.0.1:8950", &reserved_port().to_string())
            .replace("@WEB", &backend.address.to_string());
            desk.write(&format!("{name}.cfg"), text);
            program.table = format!("[haproxy-peer]\nlisten = {}", agent.port());
            Some(program)
        })
        .await?;
        for agent in &pair.agents {
            until("HAProxy has resynced", || {
                pair.desk
                    .log(&agent.name)
                    .contains("a stick table is summed")
            })
            .await;
        }
        Some(pair)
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
        let field = shown
            .split_whitespace()
            .find(|field| field.split(['(', '=']).next() == Some(name))?;
        Some(field.split_once('=')?.1.into())
    }

    /// Waits until a started HAProxy has its request rate again.
    pub(crate) async fn hands_back(&self, index: usize, table: &str, rate: u64) {
        until("the agent has handed the counts back", || {
            self.value(index, table, "http_req_rate") == Some(rate)
        })
        .await;
    }

    pub(crate) async fn both_show(&self, table: &str, data_type: &str, value: u64) {
        let shows = |index| self.value(index, table, data_type) == Some(value);
        until(&format!("{data_type} of {table} is {value}"), || {
            shows(0) && shows(1)
        })
        .await;
    }
}
