//! Two real HAProxy processes get the sums of their stick tables from their agents.

mod peers;

use std::{fmt::Write as _, fs, net::TcpListener};

use tokio::task::JoinSet;

use crate::support::{
    agents::Desk,
    balancers::pair::Pair,
    process::outcome,
    wait::{Wait, until},
};

const TABLES: &str = include_str!("tables.cfg");

#[tokio::test]
async fn counters_and_rates_are_summed_for_every_key_type() {
    let Some(peers) = Pair::of_peers(TABLES).await else {
        return;
    };
    for kind in ["ip", "ipv6", "string", "integer"] {
        let (own, fleet) = (format!("phalanx/{kind}"), format!("phalanx/{kind}_fleet"));
        peers.request(&format!("/{kind}"), [5, 8]).await;
        for data_type in [
            "http_req_rate",
            "http_req_cnt",
            "conn_rate",
            "gpc0",
            "gpc0_rate",
        ] {
            peers.both_show(&fleet, data_type, 13).await;
        }
        let bytes = peers.value(0, &own, "bytes_out_cnt").unwrap() / 5 * 13;
        assert!(bytes > 0);
        peers.both_show(&fleet, "bytes_out_cnt", bytes).await;
        peers.both_show(&fleet, "bytes_out_rate", bytes).await;
        assert_eq!(peers.field(0, &fleet, "key"), peers.field(0, &own, "key"));
    }
    assert_eq!(
        [0, 1].map(|index| peers.value(index, "phalanx/ip_others", "http_req_cnt")),
        [Some(8), Some(5)]
    );
    let log = peers.desk.log("lb-1");
    let warnings: Vec<_> = log
        .lines()
        .filter(|line| line.contains("has no table for its sums"))
        .collect();
    assert!(
        matches!(warnings[..], [only] if only.contains("/mistyped")),
        "{log}"
    );
}

#[tokio::test]
async fn arrays_are_summed_and_servers_and_tags_are_not() {
    let Some(peers) = Pair::of_peers(TABLES).await else {
        return;
    };
    peers.request("/sticky", [3, 4]).await;
    for (data_type, value) in [
        ("gpc2", 7),
        ("gpc2_rate", 7),
        ("gpc1", 0),
        ("gpc3", 0),
        ("gpt1", 0),
    ] {
        peers.both_show("sticky_fleet", data_type, value).await;
    }
    assert_eq!(peers.field(0, "sticky", "server_key").unwrap(), "web-1");
}

#[tokio::test]
async fn open_connections_arrive_as_gpt0_and_in_a_recv_only_table_as_conn_cur() {
    let line = TABLES
        .lines()
        .find(|line| line.contains("ip_fleet"))
        .unwrap();
    let tables = TABLES.replace(
        line,
        &format!(".if version_atleast(3.2)\n{line} recv-only\n.else\n{line}\n.endif"),
    );
    let Some(peers) = Pair::of_peers(&tables).await else {
        return;
    };
    let gate = peers.backend.gate.lock().await;
    let clients = [0, 0, 1].map(|index| peers.client(index)).into_iter();
    let requests: JoinSet<_> = clients
        .map(|mut client| async move { client.get("/slow").await.unwrap() })
        .collect();
    peers.both_show("phalanx/ip_fleet", "gpt0", 3).await;
    let is_recv_only = peers.programs[0].ask_haproxy("show version").as_str() >= "3.2";
    peers
        .both_show(
            "phalanx/ip_fleet",
            "conn_cur",
            if is_recv_only { 3 } else { 0 },
        )
        .await;
    drop(gate);
    requests.join_all().await;
    peers.both_show("phalanx/ip_fleet", "gpt0", 0).await;
}

#[tokio::test]
async fn open_connections_do_not_land_in_a_gpt0_that_the_counting_table_uses_itself() {
    let line = TABLES
        .lines()
        .find(|line| line.contains("table ip "))
        .unwrap();
    let Some(peers) = Pair::of_peers(&TABLES.replace(line, &format!("{line},gpt0"))).await else {
        return;
    };
    let _gate = peers.backend.gate.lock().await;
    let mut client = peers.client(0);
    let _request: JoinSet<_> = [async move { client.get("/slow").await }]
        .into_iter()
        .collect();
    peers.both_show("phalanx/ip_fleet", "http_req_cnt", 1).await;
    peers.both_show("phalanx/ip_fleet", "gpt0", 0).await;
}

#[test]
fn a_bad_peer_setting_stops_the_agent_with_a_remedy() {
    let (desk, taken) = (Desk::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    for (table, error) in [
        (String::new(), "missing field `listen`"),
        ("listen = 'haproxy'".into(), "use a port"),
        ("listen = 0\nmax-keys = 0".into(), "nonzero"),
        (
            format!("listen = '{}'", taken.local_addr().unwrap()),
            "choose another address",
        ),
    ] {
        desk.configure("lb-1", "bind-port = 0", &format!("[haproxy-peer]\n{table}"));
        let agent = outcome(
            &desk
                .command(&["agent", "--config", "lb-1.toml"])
                .output()
                .unwrap(),
        );
        assert!(
            agent.code == Some(3) && agent.err.contains(error),
            "{table}\n{}",
            agent.err
        );
    }
}

#[tokio::test]
async fn sums_decay_and_expire_with_their_summands() {
    let Some(peers) = Pair::of_peers(TABLES).await else {
        return;
    };
    let wait = Wait::begin();
    while peers.value(0, "phalanx/fading_fleet", "http_req_rate") < Some(2)
        || peers
            .value(0, "phalanx/brief_fleet", "http_req_cnt")
            .is_none()
    {
        wait.pause("both sums appear").await;
        peers.request("/brief", [1, 1]).await;
    }
    peers
        .both_show("phalanx/fading_fleet", "http_req_rate", 0)
        .await;
    until("the sum expires", || {
        peers
            .value(0, "phalanx/brief_fleet", "http_req_cnt")
            .is_none()
    })
    .await;
}

#[tokio::test]
async fn an_haproxy_keeps_its_counts_through_a_reload_and_a_restart() {
    let Some(mut peers) = Pair::of_peers(TABLES).await else {
        return;
    };
    peers.request("/ip", [5, 8]).await;
    peers.request("/string", [5, 8]).await;
    let resyncs = || peers.desk.log("lb-2").matches("/mistyped").count();
    until("the first resync is logged", || resyncs() > 0).await;
    peers.programs[1].reload_haproxy().await;
    until("the new worker has resynced", || resyncs() > 1).await;
    peers.request("/ip", [1, 1]).await;
    peers
        .both_show("phalanx/ip_fleet", "http_req_rate", 15)
        .await;
    peers
        .both_show("phalanx/string_fleet", "http_req_cnt", 13)
        .await;

    peers.programs[1].restart().await;
    peers.hands_back(1, "phalanx/ip", 9).await;
    peers.request("/ip", [0, 1]).await;
    peers
        .both_show("phalanx/ip_fleet", "http_req_rate", 16)
        .await;
    peers
        .both_show("phalanx/string_fleet", "http_req_cnt", 13)
        .await;
}

#[tokio::test]
async fn a_stopped_haproxy_keeps_its_counts_but_no_open_connection() {
    let Some(mut peers) = Pair::of_peers(TABLES).await else {
        return;
    };
    peers.request("/ip", [5, 8]).await;
    let backend = peers.backend.clone();
    let _gate = backend.gate.lock().await;
    let mut client = peers.client(1);
    let _request = tokio::spawn(async move { client.get("/slow").await });
    peers.both_show("phalanx/ip_fleet", "gpt0", 1).await;
    // HAProxy counts the connection before its request.
    peers
        .both_show("phalanx/ip_fleet", "http_req_rate", 14)
        .await;

    peers.programs[1].stop().await;
    until("the connection has left the sum", || {
        peers.value(0, "phalanx/ip_fleet", "gpt0") == Some(0)
    })
    .await;
    let requests = peers.value(0, "phalanx/ip_fleet", "http_req_rate");
    assert_eq!(requests, Some(14));

    peers.programs[1].start().await;
    peers.hands_back(1, "phalanx/ip", 9).await;
    assert_eq!(peers.value(1, "phalanx/ip", "conn_cur"), Some(0));
}

#[tokio::test]
async fn a_restarted_agent_counts_once_and_a_dead_one_not_at_all() {
    let Some(mut peers) = Pair::of_peers(TABLES).await else {
        return;
    };
    peers.request("/ip", [5, 8]).await;
    peers.request("/string", [5, 8]).await;
    peers
        .both_show("phalanx/string_fleet", "http_req_cnt", 13)
        .await;
    peers.agents[1].kill();
    peers.request("/ip", [1, 1]).await;
    peers.request("/string", [1, 0]).await;
    peers.restart_agent(1).await;
    peers
        .both_show("phalanx/ip_fleet", "http_req_rate", 15)
        .await;
    peers
        .both_show("phalanx/string_fleet", "http_req_cnt", 14)
        .await;

    peers.agents[1].kill();
    until("the dead agent's counts are gone", || {
        peers.value(0, "phalanx/ip_fleet", "http_req_cnt") == Some(6)
    })
    .await;
}

/// Prints the delay of a sum and an agent's memory. `STICK_KEYS` is the number of keys in each
/// HAProxy.
#[tokio::test]
async fn a_large_table_is_summed() {
    let keys: u32 =
        std::env::var("STICK_KEYS").map_or(3_000, |keys| keys.parse().expect("STICK_KEYS"));
    let Some(peers) = Pair::of_peers(TABLES).await else {
        return;
    };
    for first in (0..keys).step_by(200) {
        let mut commands = String::new();
        for key in first..keys.min(first + 200) {
            write!(commands, "set table phalanx/integer key {key} data.gpc0 1;").unwrap();
        }
        peers
            .programs
            .iter()
            .for_each(|program| _ = program.ask_haproxy(commands.trim_end_matches(';')));
    }
    for program in &peers.programs {
        let wrong = || program.ask_haproxy("show table phalanx/integer_fleet data.gpc0 ne 2");
        until("every key is summed", || {
            wrong().trim_end().ends_with(&format!("used:{keys}"))
        })
        .await;
    }
    let mut delays = Vec::new();
    for count in 1..=25 {
        let wait = Wait::begin();
        peers.request("/integer", [1, 0]).await;
        while peers.value(1, "phalanx/integer_fleet key 4294967289", "gpc0") != Some(count) {
            wait.pause("the count arrives").await;
        }
        delays.push(wait.elapsed());
    }
    delays.sort();
    let status =
        fs::read_to_string(format!("/proc/{}/status", peers.agents[0].process.id())).unwrap();
    let memory = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap()
        .trim();
    let (median, worst) = (delays[delays.len() / 2], delays[delays.len() - 1]);
    println!(
        "balancers: {keys} stick table keys; a sum takes {median:.0?}, at most {worst:.0?}; agent: {memory}"
    );
}
