//! The fleet under test. Zone fra: agent lb-1 with an HAProxy and an Envoy, and a Pingora. Zone
//! lon: agent lb-2 with an HAProxy and an nginx. Zone ams: the agent at which the operator runs
//! commands.

use std::{
    fmt::Write as _,
    fs,
    time::{Duration, Instant},
};

use phalanx::certs::Roles;
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};

use crate::support::{
    agents::{Agent, Desk},
    balancers::{
        Program,
        http::{Backend, Client, Load},
        relays::{HIDDEN, Network},
    },
    wait::{LIMIT, Wait, until},
};

/// Indices into [`Site::agents`].
pub(crate) const FRA: usize = 0;
pub(crate) const LON: usize = 1;
pub(crate) const OPERATOR: usize = 2;
const NODES: [(&str, &str); 4] = [
    ("lb-1", "fra"),
    ("lb-2", "lon"),
    ("operator", "ams"),
    ("pingora", "fra"),
];

/// The warning of an agent that has restarted into an empty cluster.
pub(crate) const STATE_LOST: &str = "the balancer stays as it is";

/// One fleet at a time: several would distort each other's figures.
pub(crate) static TURN: Mutex<()> = Mutex::const_new(());

/// The names of all balancers. Pingora is among them if `PINGORA` names a build of
/// `examples/pingora`, as in `.ci/release`.
pub(crate) fn all_balancers() -> Vec<&'static str> {
    let mut all = vec!["haproxy-1", "haproxy-2", "envoy", "nginx"];
    if std::env::var_os("PINGORA").is_some() {
        all.push("pingora");
    }
    all
}

pub(crate) struct Site {
    pub(crate) load: Vec<Load>,
    pub(crate) agents: Vec<Agent>,
    /// Each balancer with the index of its agent.
    pub(crate) programs: Vec<(Program, Option<usize>)>,
    /// web-1 and web-2 are in HAProxy's configuration; web-3 gets a slot.
    pub(crate) backends: [Backend; 3],
    pub(crate) network: Network,
    pub(crate) desk: Desk,
    _turn: MutexGuard<'static, ()>,
}

impl Site {
    /// Starts those of `balancers` that are installed, under load. `None` if none is.
    pub(crate) async fn start(balancers: &[&'static str]) -> Option<Self> {
        Self::start_with(balancers, "").await
    }

    /// `settings` continue each agent's table `[agent]`. With any, Pingora gets a floor of half and
    /// a network.
    pub(crate) async fn start_with(balancers: &[&'static str], settings: &str) -> Option<Self> {
        Self::start_as(balancers, settings, Roles::Off).await
    }

    /// Only the operator's agent may give orders.
    pub(crate) async fn start_enforcing(balancers: &[&'static str]) -> Option<Self> {
        Self::start_as(balancers, "", Roles::Enforce).await
    }

    async fn start_as(balancers: &[&'static str], settings: &str, roles: Roles) -> Option<Self> {
        let turn = TURN.lock().await;
        let (desk, network) = (Desk::new(), Network::default());
        let backends = [
            Backend::start("web-1").await,
            Backend::start("web-2").await,
            Backend::start("web-3").await,
        ];
        let program = |name: &&'static str| match *name {
            "haproxy-1" => Some((Program::haproxy(&desk, name, &backends[..2])?, Some(FRA))),
            "haproxy-2" => Some((Program::haproxy(&desk, name, &backends[..2])?, Some(LON))),
            "envoy" => Some((Program::envoy(&desk)?, Some(FRA))),
            "nginx" => Some((Program::nginx(&desk)?, Some(LON))),
            _ => Some((
                Program::pingora(
                    &desk,
                    if settings.is_empty() {
                        ""
                    } else {
                        " --min-ready=50% --network=127.0.0.1"
                    },
                )?,
                None,
            )),
        };
        let programs: Vec<_> = balancers.iter().filter_map(program).collect();
        if programs.is_empty() {
            return None;
        }
        let mut site = Self {
            load: Vec::new(),
            agents: Vec::new(),
            programs,
            backends,
            network,
            desk,
            _turn: turn,
        };
        site.configure(settings, roles).await;
        for (name, _) in &NODES[..=OPERATOR] {
            site.agents.push(site.desk.start_configured(name).await);
        }
        site.synced().await;
        for backend in &site.backends {
            site.order(&[
                "backends",
                "add",
                backend.name,
                &backend.address.to_string(),
                "--pool",
                "web",
            ]);
        }
        for (program, _) in &mut site.programs {
            program.start().await;
            site.load.push(Load::start(program.name, program.front));
        }
        for backend in &site.backends {
            site.all_use(backend).await;
        }
        if site.has("pingora") {
            let status = || site.desk.status(&site.agents[OPERATOR], &["pingora"]);
            until("drains wait for Pingora", || status() == ["alive"]).await;
        }
        Some(site)
    }

    /// Like the first node of many clusters, lb-2 has no seeds, so it founds a cluster whenever it
    /// starts alone.
    async fn configure(&self, settings: &str, roles: Roles) {
        self.desk.grant(NODES[OPERATOR].0, "operator");
        let mut seeds = Vec::new();
        for node in [LON, FRA, OPERATOR, NODES.len() - 1] {
            let (name, zone) = NODES[node];
            let port = self.network.add(zone).await;
            self.desk.certify(name);
            let mut text = format!(
                "[cluster]\nenabled = true\nroles = '{roles}'\nzone = {zone:?}\nseeds = {seeds:?}\nping-interval-ms = 400\n\
                 ping-timeout-ms = 200\nsuspicion-mult = 8\nbind-address = {HIDDEN:?}\nbind-port = {port}\n\
                 advertise-address = '127.0.0.1:{port}'\n\
                 tls = {{ ca = '{name}/ca.pem', cert = '{name}/cert.pem', key = '{name}/key.pem' }}\n"
            );
            seeds.push(format!("127.0.0.1:{port}"));
            if name == "pingora" {
                fs::write(self.desk.path("cluster.toml"), text).unwrap();
                continue;
            }
            writeln!(
                text,
                "[agent]\nsocket = '{name}.sock'\nready-file = '{name}.ready'\n{settings}"
            )
            .unwrap();
            let own = self
                .programs
                .iter()
                .filter(|(_, agent)| *agent == Some(node));
            text.extend(own.map(|(program, _)| program.table.as_str()));
            fs::write(self.desk.path(&format!("{name}.toml")), text).unwrap();
        }
    }

    pub(crate) fn has(&self, balancer: &str) -> bool {
        self.programs
            .iter()
            .any(|(program, _)| program.name == balancer)
    }

    /// Runs `phalanx` at the operator's agent.
    #[track_caller]
    pub(crate) fn order(&self, arguments: &[&str]) -> String {
        let outcome = self.desk.run(&self.agents[OPERATOR], arguments, "");
        assert_eq!(
            outcome.code,
            Some(0),
            "{arguments:?}\n{}{}",
            outcome.out,
            outcome.err
        );
        outcome.out
    }

    /// Returns the moment at which `phalanx drain --wait` had succeeded.
    pub(crate) fn drain(&self, backend: &Backend) -> Instant {
        self.order(&[
            "drain",
            backend.name,
            "--why",
            "kernel update",
            "--wait",
            &LIMIT.as_secs().to_string(),
        ]);
        Instant::now()
    }

    pub(crate) async fn undrain(&self, backend: &Backend) {
        self.order(&["undrain", backend.name]);
        self.all_use(backend).await;
    }

    pub(crate) fn view(&self, agent: usize) -> Value {
        let out = self
            .desk
            .run(&self.agents[agent], &["backends", "--json"], "")
            .out;
        serde_json::from_str(&out).unwrap_or_else(|_| json!({}))
    }

    /// Waits until `phalanx backends` prints `text`.
    pub(crate) async fn shows(&self, text: &str) {
        until(text, || {
            self.desk
                .run(&self.agents[OPERATOR], &["backends"], "")
                .out
                .contains(text)
        })
        .await;
    }

    /// Waits until the agents see each other and have the cluster's state.
    pub(crate) async fn synced(&self) {
        for (index, agent) in self.agents.iter().enumerate() {
            until(&format!("{} is synced", agent.name), || {
                self.desk.status(agent, &["lb-1", "lb-2", "operator"]) == ["alive"; 3]
                    && self.view(index)["current"] == true
            })
            .await;
        }
    }

    /// Waits until every balancer sends the backend new requests.
    pub(crate) async fn all_use(&self, backend: &Backend) {
        let since = Instant::now();
        for (program, _) in &self.programs {
            let what = format!("{} uses {}", program.name, backend.name);
            until(&what, || {
                backend
                    .last(program.name)
                    .is_some_and(|last| last.begun > since)
            })
            .await;
        }
    }

    /// Waits until no balancer has used the backend during a whole round of [`Self::serves`].
    pub(crate) async fn none_uses(&self, backend: &Backend) {
        let wait = Wait::begin();
        loop {
            let since = Instant::now();
            self.serves().await;
            let users = backend.users_since(since);
            if users.is_empty() {
                return;
            }
            wait.pause(&format!("{users:?} stop using {}", backend.name))
                .await;
        }
    }

    /// Asserts, after more traffic, that no request begun after `since` has reached the backend.
    pub(crate) async fn is_unused(&self, backend: &Backend, since: Instant, when: &str) {
        self.serves().await;
        assert_eq!(
            backend.users_since(since),
            [""; 0],
            "requests to {} {when}",
            backend.name
        );
    }

    /// Waits until every balancer has answered 50 more requests successfully.
    pub(crate) async fn serves(&self) {
        let before: Vec<_> = self.load.iter().map(Load::answered).collect();
        for ((load, before), (program, _)) in self.load.iter().zip(before).zip(&self.programs) {
            until(&format!("{} answers", program.name), || {
                load.answered() > before + 50
            })
            .await;
        }
    }

    /// The time from `since` until the backend received its last request from each balancer.
    pub(crate) fn last_used(
        &self,
        backend: &Backend,
        since: Instant,
    ) -> Vec<(&'static str, Duration)> {
        let time = |name| {
            backend
                .last(name)
                .unwrap()
                .arrived
                .saturating_duration_since(since)
        };
        self.programs
            .iter()
            .map(|(program, _)| (program.name, time(program.name)))
            .collect()
    }

    /// Waits until each balancer sends the backend a percentage of 100 requests that is in `share`.
    pub(crate) async fn gets_share(&self, backend: &Backend, share: std::ops::RangeInclusive<u32>) {
        for (program, _) in &self.programs {
            let mut client = Client::new(program.name, program.front);
            let wait = Wait::begin();
            loop {
                let mut count = 0;
                for _ in 0..100 {
                    count +=
                        u32::from(client.get("/").await.is_ok_and(|name| name == backend.name));
                }
                if share.contains(&count) {
                    break;
                }
                wait.pause(&format!(
                    "{} sends {} {share:?} %, not {count} %",
                    program.name, backend.name
                ))
                .await;
            }
        }
    }

    pub(crate) async fn restart_agent(&mut self, agent: usize) {
        self.desk.restart(&mut self.agents[agent]).await;
    }

    /// Waits until the agent has logged `text` once for each of its balancers.
    pub(crate) async fn logs_for_each(&self, agent: usize, text: &str) {
        let balancers = self
            .programs
            .iter()
            .filter(|(_, of)| *of == Some(agent))
            .count();
        until(text, || {
            self.desk.log(NODES[agent].0).matches(text).count() >= balancers
        })
        .await;
    }
}
