//! Starts two balancers of each kind, with a limit or without any limiter.

use std::{fs, net::SocketAddr, ops::Range};

use crate::{
    balancers::limits::manual::{HAPROXY, Kind},
    support::{
        agents::Desk,
        balancers::{Program, http::Backend, pair::Pair, request::Request},
    },
};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Setup {
    HaProxy,
    /// A balancer that asks its agent.
    Asking(Kind),
    Pingora,
    TraefikWithRedis,
}

/// Two running balancers, stopped when dropped.
pub(super) struct Running {
    pub(super) fronts: [SocketAddr; 2],
    /// Owns the processes. Kills Redis, or else the process that runs the second balancer's node.
    pub(super) kill: Box<dyn FnMut()>,
}

impl Setup {
    /// `limit` is in requests per second, with a burst of half as many. `None` if a program is not
    /// installed.
    pub(super) async fn start(self, limit: Option<u32>) -> Option<Running> {
        match (self, limit) {
            (Self::HaProxy, _) => haproxy(limit).await,
            (Self::Asking(kind), _) => asking(kind, limit).await,
            (Self::Pingora, _) => pingora(limit).await,
            (Self::TraefikWithRedis, Some(limit)) => traefik_with_redis(limit).await,
            (Self::TraefikWithRedis, None) => asking(Kind::Traefik, None).await,
        }
    }
}

async fn haproxy(limit: Option<u32>) -> Option<Running> {
    let sections = match limit {
        Some(limit) => HAPROXY.replace("ge 100", &format!("ge {limit}")),
        None => replace(HAPROXY, "tcp-request".."default_backend", ""),
    };
    let mut peers = Pair::of_peers(&sections).await?;
    let fronts = [0, 1].map(|index| peers.programs[index].front);
    Some(Running {
        fronts,
        kill: Box::new(move || peers.kill_agent(1)),
    })
}

async fn asking(kind: Kind, limit: Option<u32>) -> Option<Running> {
    let limiter = match kind {
        Kind::Nginx => "auth_request /".."auth_request_set",
        Kind::Traefik => ", middlewares:".." }",
        Kind::Caddy => "forward_auth".."route {",
        Kind::Envoy => "- name: ratelimit".."- name: router",
    };
    let edit = |text: String| {
        if limit.is_some() {
            text
        } else {
            replace(&text, limiter.clone(), "")
        }
    };
    let mut pair = Pair::edited(kind, edit).await?;
    if let Some(limit) = limit {
        pair.set(&rule(limit).split(' ').collect::<Vec<_>>()).await;
    }
    Some(Running {
        fronts: pair.fronts(),
        kill: Box::new(move || pair.kill_agent(1)),
    })
}

async fn traefik_with_redis(limit: u32) -> Option<Running> {
    let mut redis = Program::new(
        "redis",
        "redis-server",
        env!("CARGO_TARGET_TMPDIR").as_ref(),
    )?;
    redis.arguments = format!("--bind 127.0.0.1 --port {}", redis.front.port());
    redis.start().await;
    let (burst, address) = (limit / 2, redis.front);
    let limiter = format!(
        "rateLimit: {{ average: {limit}, burst: {burst}, redis: {{ endpoints: ['{address}'] }} }}"
    );
    let mut pair = Pair::edited(Kind::Traefik, |text| {
        replace(&text, "forwardAuth".."\n  routers", &limiter)
    })
    .await?;
    pair.agents.clear();
    pair.programs.push(redis);
    Some(killing_the_last_program(pair))
}

/// The proxies embed their nodes. An agent gives them the backend and the rule, and leaves.
async fn pingora(limit: Option<u32>) -> Option<Running> {
    let backend = Backend::start("web-1").await;
    let mut pair = Pair {
        programs: Vec::new(),
        agents: Vec::new(),
        backend,
        desk: Desk::new(),
    };
    pair.agents.push(pair.desk.start("operator", &[]).await);
    if let Some(limit) = limit {
        pair.order(
            &format!("limits set {}", rule(limit))
                .split(' ')
                .collect::<Vec<_>>(),
        );
    }
    pair.order(&[
        "backends",
        "add",
        "web-1",
        &pair.backend.address.to_string(),
        "--pool",
        "web",
    ]);
    for name in ["lb-1", "lb-2"] {
        // Each runs in the directory of its certificate: in a shared one the second would attempt
        // an upgrade.
        let dir = pair.desk.path(name);
        let mut program = Program::new("pingora", "pingora", &dir)?;
        program.arguments = format!("serve {} --no-tls", program.front);
        pair.desk.configure(
            name,
            &format!("bind-port = 0\nseeds = ['{}']", pair.agents[0].address),
            "",
        );
        let cluster = fs::read_to_string(dir.with_extension("toml")).unwrap();
        fs::write(
            dir.join("cluster.toml"),
            cluster.replace(&format!("{name}/"), ""),
        )
        .unwrap();
        fs::write(
            dir.join("pingora.yaml"),
            "version: 1\npid_file: pid\nupgrade_sock: upgrade\n",
        )
        .unwrap();
        program.start().await;
        Request::get("/").until(program.front, 200).await;
        pair.programs.push(program);
    }
    pair.order(&["leave"]);
    Some(killing_the_last_program(pair))
}

fn killing_the_last_program(mut pair: Pair) -> Running {
    Running {
        fronts: pair.fronts(),
        kill: Box::new(move || drop(pair.programs.pop())),
    }
}

fn rule(limit: u32) -> String {
    format!("per-client * {limit}/s --burst {}", limit / 2)
}

/// Replaces the text from one mark up to the next occurrence of another.
fn replace(text: &str, marks: Range<&str>, with: &str) -> String {
    let (before, rest) = text.split_once(marks.start).expect(marks.start);
    [
        before,
        with,
        &rest[rest.find(marks.end).expect(marks.end)..],
    ]
    .concat()
}
