//! A fleet with roles lives for three years on a faked clock. Its people do only what the summary
//! and the manual say.
//!
//! It has two issuers, an operator, two fixed hosts and an autoscaling group. The agents keep
//! running while all their clocks jump, so records expire and are renewed by the faked time too. A
//! reload makes each agent look at its certificate, as it would within a minute.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::{Duration, SystemTime},
};

use serde_json::json;

use crate::support::{
    agents::{Agent, Desk},
    odd_host::{self, Oddity},
    ports::reserved_udp_port,
    process::{Process, outcome},
    skip::require,
    wait::{Wait, until},
};

const DAY: Duration = Duration::from_hours(24);
/// The days of one jump. A node with less than ten days left is due, so none can miss its renewal.
const STEP: u32 = 9;
const LAST_DAY: u32 = 122 * STEP;
const NEW_ROOT_DAY: u32 = 60 * STEP;
/// By then every node has renewed at an issuer of the new root.
const OLD_ROOT_DAY: u32 = NEW_ROOT_DAY + 3 * STEP;
const ISSUERS: [&str; 2] = ["fra", "lon"];
const SETTINGS: &str = "roles = 'enforce'\npersist-state = true";

struct Years {
    /// By their directories. They end before the desk does.
    agents: BTreeMap<String, Agent>,
    desk: Desk,
    day: u32,
    /// The names of the backends that the operator has listed and drained.
    orders: Vec<String>,
    /// The commands that warnings have quoted.
    cures: Vec<String>,
}

#[tokio::test]
#[ignore = "keeps a core busy for three minutes; `.ci/release years` runs it"]
async fn three_years_with_a_new_root_shut_no_node_out_lose_no_order_and_leave_nothing_behind() {
    if !require("openssl", "version") {
        return;
    }
    let mut years = Years::found().await;
    while years.day < LAST_DAY {
        years.jump().await;
        years.follow_warnings().await;
        match years.day {
            NEW_ROOT_DAY => years.begin_new_root().await,
            OLD_ROOT_DAY => years.drop_old_root(),
            day if day % (9 * STEP) == 0 => years.replace_group_token(),
            _ => {}
        }
        if years.day % (20 * STEP) == 0 {
            years.order();
        }
        if years.day % (6 * STEP) == 0 {
            years.replace_pod().await;
            years.verify_chains();
        }
        years.await_whole_fleet().await;
    }
    for cure in [
        "issuer renew fra",
        "issuer renew lon",
        "node renew ops --days 400",
    ] {
        assert_eq!(
            years
                .cures
                .iter()
                .filter(|ran| ran.starts_with(cure))
                .count(),
            2,
            "{:?}",
            years.cures
        );
    }
    years.await_nothing_left().await;
    years.await_known_hosts().await;
    for name in years.agents.keys() {
        let log = years.desk.log(name);
        assert!(!log.contains("PRIVATE KEY") && !log.contains("phalanx-token-1."));
        assert!(
            !log.contains("certificate_expired") && !log.contains("certificate_revoked"),
            "{name} was refused"
        );
        assert!(
            log.matches("the node has enrolled").count() <= 1,
            "{name} had to enrol again"
        );
    }
}

impl Years {
    async fn found() -> Self {
        let desk = Desk::new();
        let mut years = Self {
            agents: BTreeMap::new(),
            desk,
            day: 0,
            orders: Vec::new(),
            cures: Vec::new(),
        };
        odd_host::prepare(&years.desk);
        years.ca("ca init edge");
        let ports = [reserved_udp_port(), reserved_udp_port()];
        for (name, other) in ISSUERS.into_iter().zip([ports[1], ports[0]]) {
            years.ca(&format!(
                "issuer create {name} --address {} --seed {other} --out {name}",
                reserved_udp_port()
            ));
            years.desk.add_settings(name, SETTINGS);
        }
        years.ca("node issue ops --grant operator --days 400 --out ops");
        years.ca("crl publish --out ops/crl.pem");
        let files = "tls = { ca = 'ca.pem', cert = 'cert.pem', key = 'key.pem', crl = 'crl.pem' }";
        let seeds = format!("seeds = ['{}', '{}']", ports[0], ports[1]);
        let settings = format!(
            "[cluster]\nenabled = true\nstate-dir = 'state'\n{SETTINGS}\n{files}\n{seeds}\n[agent]\n"
        );
        years.desk.write("ops/agent.toml", settings);
        for (name, port) in ISSUERS.into_iter().zip(ports) {
            years.start(name, &port.to_string()).await;
        }
        years.start("ops", "127.0.0.1:0").await;
        for name in ["lb-1", "lb-2"] {
            years.ca(&format!("token {name} --out {name}.token"));
            years.add_host(name, &format!("{name}.token")).await;
        }
        years.replace_group_token();
        years.add_host("pod-0000", "group.token").await;
        years.add_host("pod-0001", "group.token").await;
        years.order();
        years.await_whole_fleet().await;
        years
    }

    /// Runs a command at the CA.
    #[track_caller]
    fn ca(&self, line: &str) -> String {
        let mut command = self.desk.command(&line.split(' ').collect::<Vec<_>>());
        odd_host::preload(&self.desk, &mut command);
        let ran = outcome(&command.output().unwrap());
        assert_eq!(
            ran.code,
            Some(0),
            "day {}: {line}\n{}{}",
            self.day,
            ran.out,
            ran.err
        );
        ran.out
    }

    async fn start(&mut self, name: &str, address: &str) {
        let log = fs::File::options()
            .append(true)
            .create(true)
            .open(self.desk.path(&format!("{name}.log")));
        let mut command = self.desk.agent_in(name, &[], address);
        odd_host::preload(&self.desk, &mut command).stderr(log.unwrap());
        let spawn = || self.desk.agent(name, Process::spawn(&mut command));
        let agent = self.desk.serving(name, spawn).await;
        self.agents.insert(name.into(), agent);
    }

    /// Stops an agent, and returns its address.
    async fn stop(&mut self, name: &str) -> String {
        let mut agent = self.agents.remove(name).unwrap();
        agent.signal("TERM");
        assert_eq!(agent.ended().await, Some(0));
        agent.address.clone()
    }

    async fn restart(&mut self, name: &str) {
        let address = self.stop(name).await;
        self.start(name, &address).await;
        self.await_whole_fleet().await;
    }

    /// Its check makes it a node that steers, and so publishes a record of its balancers.
    async fn add_host(&mut self, name: &str, token: &str) {
        self.desk.joiner(name, token);
        self.desk.add_settings(name, SETTINGS);
        self.desk.append(
            &format!("{name}/agent.toml"),
            "[[check]]\npool = 'none'\ntcp = true\n",
        );
        self.start(name, "127.0.0.1:0").await;
    }

    fn enrolled(&self) -> impl Iterator<Item = &String> {
        self.agents.keys().filter(|name| name.contains('-'))
    }

    /// The directory of a host's certificate.
    fn files_of(name: &str) -> String {
        if name.contains('-') {
            format!("{name}/state/tls")
        } else {
            name.into()
        }
    }

    fn reload_all(&self) {
        for agent in self.agents.values() {
            let answer = agent.connect().ask(&json!({ "command": "reload" }));
            assert_eq!(
                answer["ok"], true,
                "day {}: {}: {answer}",
                self.day, agent.name
            );
        }
    }

    async fn jump(&mut self) {
        self.day += STEP;
        let seconds = (DAY * self.day).as_secs().try_into().unwrap();
        // In the other order, an agent could take the jump for a suspend, and count it twice.
        odd_host::set(&self.desk, Oddity::MonotonicOffset, seconds);
        odd_host::set(&self.desk, Oddity::WallOffset, seconds);

        self.reload_all();
        let next_visit = SystemTime::now() + DAY * (self.day + STEP) + DAY / 2;
        for name in self.enrolled() {
            let is_renewed = || self.desk.identity(&Self::files_of(name)).not_after() > next_visit;
            until(&format!("day {}: {name} renews", self.day), is_renewed).await;
        }
    }

    /// Runs each command that the operator's summary quotes, with the host's own directory for
    /// `DIR`.
    async fn follow_warnings(&mut self) {
        let summary = self.desk.summary(&self.agents["ops"]);
        for quoted in summary.split("phalanx ").skip(1) {
            let Some((cure, _)) = quoted.split_once(" --out DIR") else {
                continue;
            };
            let host = cure.split(' ').nth(2).unwrap();
            self.ca(&format!("{cure} --out {host}"));
            self.cures.push(cure.into());
            if quoted.contains("restart it") {
                self.restart(host).await;
            } else {
                self.reload_all();
            }
            until("the warning ends", || {
                !self.desk.summary(&self.agents["ops"]).contains(cure)
            })
            .await;
        }
    }

    fn replace_group_token(&self) {
        self.ca("token --group pods --for 90d --out group.token");
    }

    async fn replace_pod(&mut self) {
        let oldest = self
            .agents
            .keys()
            .find(|name| name.starts_with("pod-"))
            .unwrap()
            .clone();
        self.stop(&oldest).await;
        self.add_host(&format!("pod-{:04}", self.day), "group.token")
            .await;
    }

    fn order(&mut self) {
        let name = format!("web-{}", self.day);
        let address = format!("127.0.0.1:{}", self.day + 1);
        self.desk
            .ok(&self.agents["ops"], &["backends", "add", &name, &address]);
        assert_eq!(
            self.desk
                .run(
                    &self.agents["ops"],
                    &["drain", &name, "--force", "--below-floor"],
                    ""
                )
                .code,
            Some(0)
        );
        self.orders.push(name);
    }

    fn give_all_nodes_the_roots(&self) {
        for name in self.agents.keys() {
            let dir = Self::files_of(name);
            fs::copy(
                self.desk.path("ca/ca.pem"),
                self.desk.path(&format!("{dir}/ca.new")),
            )
            .unwrap();
            fs::rename(
                self.desk.path(&format!("{dir}/ca.new")),
                self.desk.path(&format!("{dir}/ca.pem")),
            )
            .unwrap();
        }
        self.reload_all();
    }

    async fn begin_new_root(&mut self) {
        assert!(self.ca("ca rotate begin").contains("group pods"));
        self.give_all_nodes_the_roots();
        for name in ISSUERS {
            self.ca(&format!("issuer renew {name} --out {name}"));
        }
        self.replace_group_token();
        for name in ISSUERS {
            self.restart(name).await;
        }
        self.ca("node renew ops --days 400 --out ops");
        self.reload_all();
    }

    fn drop_old_root(&self) {
        let shown = "--shown fra --shown lon --shown ops";
        let status = self.ca(&format!("ca rotate status {shown}"));
        for line in status.lines().filter(|line| line.contains(": an issuer,")) {
            self.ca(&format!(
                "issuer revoke {}",
                line.split_whitespace().next().unwrap()
            ));
        }
        self.ca("crl publish --out fra/crl.pem");
        self.reload_all();
        self.ca(&format!("ca rotate finish {shown}"));
        for name in self.agents.keys() {
            self.ca(&format!(
                "crl publish --out {}/crl.pem",
                Self::files_of(name)
            ));
        }
        self.give_all_nodes_the_roots();
    }

    fn verify_chains(&self) {
        let now = (SystemTime::UNIX_EPOCH.elapsed().unwrap() + DAY * self.day).as_secs();
        for name in self.agents.keys() {
            let cert = format!("{}/cert.pem", Self::files_of(name));
            let line = format!(
                "verify -attime {now} -purpose sslclient -CAfile ca/ca.pem -untrusted {cert} {cert}"
            );
            let ran = outcome(
                &self
                    .desk
                    .command_of("openssl", &line.split(' ').collect::<Vec<_>>())
                    .output()
                    .unwrap(),
            );
            assert_eq!(
                ran.code,
                Some(0),
                "day {}: {name}: {}{}",
                self.day,
                ran.out,
                ran.err
            );
        }
    }

    /// The number of records of each type at a node.
    fn records_at(agent: &Agent) -> BTreeMap<String, u64> {
        let answer = agent.connect().ask(&json!({ "command": "keys" }));
        let types = answer["types"].as_array().unwrap().iter();
        types
            .map(|it| {
                (
                    it["state_type"].as_str().unwrap().into(),
                    it["records"].as_u64().unwrap(),
                )
            })
            .collect()
    }

    /// Waits until every node is synced, sees all others, and has every order.
    async fn await_whole_fleet(&self) {
        let all_alive = format!("ll {} nodes alive", self.agents.len());
        let orders = self.orders.len() as u64;
        for (name, agent) in &self.agents {
            let is_whole = || {
                let records = Self::records_at(agent);
                let has_orders = ["backend", "drain"]
                    .iter()
                    .all(|of| records.get(*of) == Some(&orders));
                let is_synced =
                    agent.connect().ask(&json!({ "command": "info" }))["info"]["synced"] == true;
                is_synced && has_orders && self.desk.summary(agent).contains(&all_alive)
            };
            until(
                &format!("day {}: {name} has all members and orders", self.day),
                is_whole,
            )
            .await;
        }
    }

    /// Waits until `lb-known` has exactly the hosts that steer. The fixed ones have outlived the
    /// record's time to live many times over.
    async fn await_known_hosts(&self) {
        let node_id = |name: &String| {
            let answer = self.desk.json(&self.agents[name], &["info"]);
            answer["info"]["node_id"].as_str().unwrap().to_owned()
        };
        let hosts: BTreeSet<_> = self.enrolled().map(node_id).collect();

        until("the hosts that steer are known", || {
            let answer = self.desk.json(&self.agents["ops"], &["get", "lb-known"]);
            let records = answer["records"].as_array().unwrap().iter();
            let keys = records.map(|record| record["key"].as_str().unwrap().to_owned());
            keys.collect::<BTreeSet<_>>() == hosts
        })
        .await;
    }

    /// Waits until only the present nodes have records. Twenty others have come and gone.
    async fn await_nothing_left(&self) {
        let orders = self.orders.len() as u64;
        let most = |state_type: &str| match state_type {
            "lb-balancers" | "lb-known" => self.enrolled().count() as u64,
            "lb-drain-progress" => self.agents.len() as u64 * (orders + 1),
            "lb-roles" => self.agents.len() as u64,
            "backend" | "drain" | "lb-order" => orders,
            _ => 0,
        };
        let wait = Wait::begin();
        loop {
            let records = Self::records_at(&self.agents["ops"]);
            if records.iter().all(|(of, records)| *records <= most(of)) {
                return;
            }
            wait.pause(&format!(
                "the records of departed nodes have gone: {records:?}"
            ))
            .await;
        }
    }
}
