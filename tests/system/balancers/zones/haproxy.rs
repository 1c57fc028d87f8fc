//! `prefer-zone` at an HAProxy whose servers are named in its own configuration.

use std::{collections::BTreeSet, fmt::Write as _};

use serde_json::Value;
use tokio::{io::AsyncWriteExt as _, net::TcpListener};

use super::{
    backend::{MortalBackend, Role},
    programs,
};
use crate::support::{
    agents::{Agent, Desk},
    balancers::{Program, request::Request},
    wait::{Wait, until},
};

const NAMES: [&str; 4] = ["fra-1", "fra-2", "lon-1", "lon-2"];
const FALLBACK_SLOTS: &str =
    "server-template slot 1-4 unused.invalid:80 init-addr last,127.0.0.1 disabled backup\n";
/// Enough for a round of all weights in these tests.
const SAMPLE_SIZE: usize = 24;

struct NamedSite {
    haproxy: Program,
    agent: Agent,
    backends: Vec<MortalBackend>,
    desk: Desk,
}

impl NamedSite {
    /// Starts a section whose servers have these `options`, followed by `more` lines. The backends
    /// are listed without an address.
    async fn start(options: [&str; 4], more: &str) -> Option<Self> {
        let mut section = "backend web
            option allbackups
            default-server check inter 100ms fall 1 rise 1\n"
            .to_owned();
        let mut backends = Vec::new();
        for (name, options) in NAMES.into_iter().zip(options) {
            let backend = MortalBackend::start(name, &name[..3], Role::Web).await;
            writeln!(section, "server {name} {} {options}", backend.address).unwrap();
            backends.push(backend);
        }

        let desk = Desk::new();
        let mut haproxy = programs::haproxy(&desk, &(section + more))?;
        haproxy.start().await;

        let tables = "[pool.web]\nprefer-zone = true\n\
            [haproxy]\nsocket = 'haproxy.sock'\nstate-file = 'haproxy.state'";
        desk.configure("lb-1", "bind-port = 0\nzone = 'fra'", tables);
        let agent = desk.start_configured("lb-1").await;
        list(&desk, &agent, &backends);

        let site = Self {
            haproxy,
            agent,
            backends,
            desk,
        };
        site.until_answered_by(&["fra-1", "fra-2"]).await;
        Some(site)
    }

    async fn sample(&self) -> Vec<String> {
        let mut answers = Vec::new();
        for _ in 0..SAMPLE_SIZE {
            answers.push(Request::get("/").send(self.haproxy.front).await.body);
        }
        answers
    }

    async fn until_answered_by(&self, names: &[&str]) {
        let wait = Wait::begin();
        loop {
            let answers = BTreeSet::from_iter(self.sample().await);
            if answers.iter().eq(names) {
                return;
            }
            wait.pause(&format!("{names:?} answer, and not {answers:?}"))
                .await;
        }
    }

    /// Waits until this many fallback slots have a weight, and have passed a check.
    async fn until_fallback_has(&self, count: usize) {
        until("the fallback is ready", || {
            let statistics = self.haproxy.ask_haproxy("show stat");
            let slots = statistics.lines().filter(|row| row.starts_with("web,slot"));
            slots
                .filter(|row| row.contains(",UP,") && !row.contains(",UP,0,"))
                .count()
                == count
        })
        .await;
    }

    fn kill_agent_and_zone(&mut self) {
        self.agent.kill();
        self.backends[0].kill();
        self.backends[1].kill();
    }

    fn ask(&self, command: &str) -> Value {
        self.desk.json(&self.agent, &[command])
    }

    async fn until_says(&self, command: &str, text: &str) {
        until(&format!("{command} says {text:?}"), || {
            self.ask(command).to_string().contains(text)
        })
        .await;
    }

    fn doctor(&self) -> String {
        let arguments = ["doctor", "--config", "lb-1.toml"];
        self.desk.run(&self.agent, &arguments, "").out
    }
}

fn list(desk: &Desk, agent: &Agent, backends: &[MortalBackend]) {
    for MortalBackend { name, zone, .. } in backends {
        let command = ["backends", "add", name, "--pool", "web", "--zone", zone];
        desk.ok(agent, &command);
    }
}

#[tokio::test]
async fn named_servers_have_a_fallback_with_their_weights() {
    let options = ["", "", "weight 1", "weight 5"];
    let Some(mut site) = NamedSite::start(options, FALLBACK_SLOTS).await else {
        return;
    };
    site.until_fallback_has(2).await;
    assert!(!site.doctor().contains("prefers its zone"));

    site.kill_agent_and_zone();
    site.until_answered_by(&["lon-1", "lon-2"]).await;

    let answers = site.sample().await;
    let to_canary = answers.iter().filter(|name| *name == "lon-1").count();
    assert_eq!(to_canary, SAMPLE_SIZE / 6);
}

#[tokio::test]
async fn a_server_that_is_out_by_hand_is_no_fallback() {
    let Some(mut site) = NamedSite::start([""; 4], FALLBACK_SLOTS).await else {
        return;
    };
    site.until_fallback_has(2).await;

    site.haproxy.ask_haproxy("set server web/lon-1 state maint");
    site.until_fallback_has(1).await;

    site.kill_agent_and_zone();
    site.until_answered_by(&["lon-2"]).await;
}

#[tokio::test]
async fn an_agent_that_has_lost_its_notes_gives_the_standbys_their_weights_back() {
    let Some(mut site) = NamedSite::start([""; 4], FALLBACK_SLOTS).await else {
        return;
    };
    site.until_fallback_has(2).await;
    site.kill_agent_and_zone();

    std::fs::remove_file(site.desk.path(".haproxy.state.phalanx-notes")).unwrap();
    site.agent = site.desk.start_configured("lb-1").await;
    list(&site.desk, &site.agent, &site.backends);

    site.until_fallback_has(0).await;
    site.until_answered_by(&["lon-1", "lon-2"]).await;
}

#[tokio::test]
async fn doctor_and_balancers_name_a_fallback_that_does_not_work() {
    let own_backup = format!("server closed 127.0.0.1:1 backup no-check\n{FALLBACK_SLOTS}");
    let cookie = format!("cookie session insert\n{FALLBACK_SLOTS}");
    let cases = [
        ([""; 4], "", "has no fallback"),
        (
            [""; 4],
            &FALLBACK_SLOTS.replace("1-4", "1-3"),
            "has fewer slots",
        ),
        ([""; 4], &own_backup, "has a backup of its own"),
        (
            ["cookie a", "cookie b", "cookie c", "cookie d"],
            &cookie,
            "set no cookie",
        ),
    ];

    for (options, more, problem) in cases {
        let Some(site) = NamedSite::start(options, more).await else {
            return;
        };
        site.until_says("balancers", problem).await;
        assert!(site.doctor().contains(problem), "{}", site.doctor());
    }
}

#[tokio::test]
async fn an_agent_check_gives_no_standby_its_weight_back() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let options = format!("weight 4 agent-check agent-port {port} agent-inter 50ms");
    let (answered, mut answers) = tokio::sync::watch::channel(0);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"up 50%\n").await;
            answered.send_modify(|count| *count += 1);
        }
    });

    let Some(mut site) = NamedSite::start([&options; 4], "").await else {
        return;
    };
    let enough = *answers.borrow() + 40;
    answers.wait_for(|count| *count > enough).await.unwrap();
    assert!(
        site.sample()
            .await
            .iter()
            .all(|name| name.starts_with("fra"))
    );

    site.backends[0].kill();
    site.backends[1].kill();
    until("the standbys follow their agent-check again", || {
        site.haproxy
            .ask_haproxy("get weight web/lon-1")
            .starts_with("2 ")
    })
    .await;
}

#[tokio::test]
async fn a_standby_that_its_agent_check_has_taken_out_can_return() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let options = format!("agent-check agent-port {port} agent-inter 50ms");
    let (say, answer) = tokio::sync::watch::channel("drain\n");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let text = *answer.borrow();
            let _ = stream.write_all(text.as_bytes()).await;
        }
    });

    let Some(site) = NamedSite::start(["", "", &options, ""], FALLBACK_SLOTS).await else {
        return;
    };
    site.until_fallback_has(1).await;

    say.send("up ready\n").unwrap();
    site.until_fallback_has(2).await;
}

#[tokio::test]
async fn the_weights_of_haproxys_configuration_count_for_the_zone() {
    let options = ["weight 5", "weight 1", "", ""];
    let Some(mut site) = NamedSite::start(options, "").await else {
        return;
    };

    site.backends[0].kill();

    site.until_answered_by(&["fra-2", "lon-1", "lon-2"]).await;
    site.until_says("events", "the requests of fra go to fra, lon")
        .await;
}

#[tokio::test]
async fn a_route_follows_haproxy_whoever_has_changed_it() {
    let Some(mut site) = NamedSite::start([""; 4], FALLBACK_SLOTS).await else {
        return;
    };
    site.until_says("backends", "the requests of fra stay there")
        .await;

    site.haproxy.ask_haproxy("set server web/lon-1 weight 1");
    site.until_says("backends", "the requests of fra go to fra, lon")
        .await;

    site.backends.iter_mut().for_each(MortalBackend::kill);
    site.until_says("backends", "the requests of fra find no working backend")
        .await;

    site.haproxy.stop().await;
    until("a stopped balancer has no route", || {
        site.ask("backends")["routes"].is_null()
    })
    .await;
}
