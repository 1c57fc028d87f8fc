//! `[[source]]` with commands, dnsmasq and Kubernetes' API server.

use std::{
    collections::BTreeMap,
    fs,
    process::{Command, Stdio},
};

use phalanx::{Cluster, lb::Fleet};
use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    namespaces::Net,
    nodes::node,
    ports::reserved_port,
    process::{Process, outcome},
    skip::require,
    wait::until,
};

fn server(desk: &Desk, program: &str, arguments: &str) -> Process {
    let mut command = desk.command_of(program, &arguments.split_whitespace().collect::<Vec<_>>());
    desk.logged(program, command.stdout(Stdio::null()))
}

fn source(pool: &str, settings: &str) -> String {
    format!("[[source]]\npool = '{pool}'\ninterval = '100ms'\n{settings}\n")
}

async fn start(desk: &Desk, name: &str, cluster: &str, settings: &str) -> Agent {
    desk.configure(name, &format!("bind-port = 0\n{cluster}"), settings);
    desk.start_configured(name).await
}

/// Replaces a file in one step.
fn put(desk: &Desk, name: &str, text: &str) {
    fs::write(desk.path("new"), text).unwrap();
    fs::rename(desk.path("new"), desk.path(name)).unwrap();
}

fn rows(agent: &Agent, command: &str) -> Vec<Value> {
    serde_json::from_value(agent.connect().ask(&json!({ "command": command }))[command].take())
        .unwrap()
}

/// The backends of a pool, by name.
fn pool(agent: &Agent, pool: &str) -> BTreeMap<String, Value> {
    let rows = rows(agent, "backends")
        .into_iter()
        .filter(|row| row["entry"]["pool"] == pool);
    rows.map(|row| (row["name"].as_str().unwrap().into(), row))
        .collect()
}

/// The names in a pool, each with its state unless that is `ready`.
fn listed(agent: &Agent, name: &str) -> String {
    let word = |(name, row): (String, Value)| format!("{name}:{}", row["state"].as_str().unwrap());
    pool(agent, name)
        .into_iter()
        .map(word)
        .collect::<Vec<_>>()
        .join(" ")
        .replace(":ready", "")
}

async fn until_listed(agent: &Agent, pool: &str, wanted: &str) {
    until(&format!("pool {pool} has {wanted}"), || {
        listed(agent, pool) == wanted
    })
    .await;
}

async fn until_says(agent: &Agent, source: &str, text: &str) {
    let says = |row: &Value| row["source"] == source && row["why"].as_str().unwrap().contains(text);
    until(&format!("source {source} says {text}"), || {
        rows(agent, "sources").iter().any(says)
    })
    .await;
}

#[tokio::test]
async fn a_failing_command_is_never_an_empty_list() {
    let desk = Desk::new();
    put(
        &desk,
        "list",
        r"printf '\357\273\277# two\r\na 127.0.0.1:81 weight=5 zone=fra rack=7\r\n\r\n::1\n::1'",
    );
    let agent = start(
        &desk,
        "lb-1",
        "",
        &source("web", "command = 'sh list'\nport = 80\ntimeout = 2"),
    )
    .await;
    until_listed(&agent, "web", "a web---1-80").await;
    let entry = json!({ "address": "127.0.0.1:81", "weight": 5, "zone": "fra", "pool": "web", "labels": { "rack": "7" } });
    assert_eq!(pool(&agent, "web")["a"]["entry"], entry);
    for (script, says) in [
        (
            "echo ::1; echo denied >&2; exit 7",
            "exit status: 7: denied",
        ),
        ("true", "prints no backend"),
        ("echo ::1; echo error", "line 2"),
        ("echo a ::1; echo a 127.0.0.1", "another address"),
        ("yes ::1", "more than 8 MiB"),
        ("echo ::1; sleep 600", "timeout"),
    ] {
        put(&desk, "list", script);
        until_says(&agent, "web", says).await;
        assert_eq!(listed(&agent, "web"), "a web---1-80", "{script}");
    }
    assert!(
        desk.log("lb-1").contains("a source fails")
            && desk.ok(&agent, &["sources"]).contains("failing")
    );
    assert!(
        agent
            .connect()
            .ask(&json!({ "command": "members" }))
            .to_string()
            .contains("1 source not followed: web")
    );
    assert!(!desk.ok(&agent, &["export"]).contains("[[backend]]"));
    assert!(
        desk.ok(&agent, &["apply", "-", "--prune", "--allow-empty"])
            .starts_with("nothing to change")
    );
    assert!(
        desk.run(
            &agent,
            &["apply", "-"],
            "[[backend]]\nname = 'a'\nzone = 'x'"
        )
        .err
        .contains("source web keeps")
    );
}

#[tokio::test]
async fn short_names_of_seeds_and_sources_follow_the_search_domains() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    if !require("dnsmasq", "--version") {
        return;
    }
    let (host, desk) = (net.host("lb"), Desk::new());
    desk.write(
        "resolv.conf",
        "nameserver 127.0.0.1\nsearch empty.test fra.test\noptions ndots:5\n",
    );
    let on_host = |name: &str, program: &str, arguments: &str| {
        let mut command = host.command("sh"); // it has mounts of its own
        command.args([
            "-c",
            "mount --bind resolv.conf /etc/resolv.conf && exec \"$@\"",
            "-",
            program,
        ]);
        desk.logged(
            name,
            command
                .args(arguments.split(' '))
                .current_dir(desk.dir.path()),
        )
    };
    let records = "-d -C /dev/null --no-resolv --no-hosts --local=/test/ --srv-host=_phalanx._udp.fra.test,lb.test,7001 \
                   --host-record=lb.test,127.0.0.1 --host-record=lb.test.fra.test,127.0.0.2";
    let _name_server = on_host("dnsmasq", "dnsmasq", records);
    let sources = [
        source("service", "dns = '_phalanx._udp'"),
        source("short", "dns = 'lb.test'\nport = 80"),
        source("full", "dns = 'lb.test.'\nport = 80"),
        source(
            "own",
            "dns = 'lb.test'\nport = 80\nname-server = '127.0.0.1'",
        ),
    ];
    desk.configure("lb-1", "bind-port = 7001", &sources.concat());
    desk.configure(
        "lb-2",
        "bind-port = 7002\nseeds = ['dns+srv://_phalanx._udp']",
        "",
    );
    let mut agents = Vec::new();
    for name in ["lb-1", "lb-2"] {
        let line = format!("agent --config {name}.toml");
        agents.push(
            desk.serving(name, || desk.agent(name, on_host(name, PHALANX, &line)))
                .await,
        );
    }
    until("the seed is found", || {
        desk.status(&agents[1], &["lb-1"]) == ["alive"]
    })
    .await;
    until_listed(&agents[0], "service", "service-127.0.0.1-7001").await;
    until_listed(&agents[0], "short", "short-127.0.0.2-80").await;
    until_listed(&agents[0], "full", "full-127.0.0.1-80").await;
    until_listed(&agents[0], "own", "own-127.0.0.1-80").await;
}

#[tokio::test]
async fn a_source_shrinks_a_pool_at_once_but_never_empties_it_and_keeps_what_operators_have_ordered()
 {
    let desk = Desk::new();
    put(
        &desk,
        "list",
        "a 127.0.0.1:1\nb 127.0.0.1:2\nc 127.0.0.1:3\nd 127.0.0.1:4",
    );
    let settings = format!(
        "min-ready = 2\n{}",
        source("web", "command = 'cat list'\nallow-empty = true")
    );
    let agent = start(&desk, "lb-1", "", &settings).await;
    until_listed(&agent, "web", "a b c d").await;
    for order in [
        &["disable", "a"][..],
        &["weight", "d", "3"],
        &["backends", "add", "hand", "127.0.0.1:9"],
    ] {
        desk.ok(&agent, order);
    }
    put(&desk, "list", "");
    until_listed(&agent, "web", "b c d").await;
    until_says(
        &agent,
        "web",
        "b and 2 more are gone, but kept by the floor",
    )
    .await;
    put(&desk, "list", "d 127.0.0.1:4");
    until_listed(&agent, "web", "d").await;
    put(
        &desk,
        "list",
        "a 127.0.0.1:1\nb 127.0.0.1:2\nd 127.0.0.1:4 weight=9\nhand 127.0.0.1:5",
    );
    until_listed(&agent, "web", "a:disabled b d").await;
    until_says(&agent, "web", "hand is listed by hand").await;
    assert_eq!(pool(&agent, "web")["d"]["entry"]["weight"], 3);
}

/// A name server with twelve addresses for every name. It puts three into a datagram, as Consul
/// does, and hangs up on TCP while the file `broken` exists. With the file `small` it has only
/// three addresses, and with `moved` others.
const SHORTENING_SERVER: &str = r#"
import os, socketserver, struct, sys, threading
def answer(question, count):
    if os.path.exists("small"): count = 3
    subnet = 2 if os.path.exists("moved") else 1
    records = b"".join(b"\xc0\x0c" + struct.pack(">HHIH4B", 1, 1, 0, 4, 127, 0, subnet, n) for n in range(count))
    return question[:2] + struct.pack(">5H", 0x8580, 1, count, 0, 0) + question[12:] + records
class Udp(socketserver.BaseRequestHandler):
    def handle(self): self.request[1].sendto(answer(self.request[0], 3), self.client_address)
class Tcp(socketserver.StreamRequestHandler):
    def handle(self):
        reply = answer(self.rfile.read(int.from_bytes(self.rfile.read(2), "big")), 12)
        if os.path.exists("broken"): print("hung up", file=sys.stderr, flush=True)
        else: self.wfile.write(len(reply).to_bytes(2, "big") + reply)
address = ("127.0.0.1", int(sys.argv[1]))
socketserver.TCPServer.allow_reuse_address = True
threading.Thread(target=socketserver.TCPServer(address, Tcp).serve_forever, daemon=True).start()
socketserver.UDPServer(address, Udp).serve_forever()
"#;

#[tokio::test]
async fn a_short_datagram_is_followed_only_after_three_failures_of_tcp() {
    if !require("python3", "--version") {
        return;
    }
    let (desk, at) = (Desk::new(), reserved_port());
    desk.write("server.py", SHORTENING_SERVER);
    let _server = server(&desk, "python3", &format!("server.py {}", at.port()));
    let settings = format!("dns = 'web.test'\nport = 80\nname-server = '{at}'");
    let agent = start(&desk, "lb-1", "", &source("web", &settings)).await;
    until("all are listed", || pool(&agent, "web").len() == 12).await;

    desk.write("broken", "");
    until("the pool shrinks", || pool(&agent, "web").len() < 12).await;
    let failed_queries = desk.log("python3").lines().count();
    assert!(failed_queries >= 3, "{failed_queries}");

    desk.write("moved", "");
    let moved = "web-127.0.2.0-80 web-127.0.2.1-80 web-127.0.2.2-80";
    until_listed(&agent, "web", moved).await;
}

#[tokio::test]
async fn a_pool_that_fits_into_a_datagram_is_followed_after_tcp_has_stopped_working() {
    if !require("python3", "--version") {
        return;
    }

    let desk = Desk::new();
    let address = reserved_port();
    desk.write("server.py", SHORTENING_SERVER);
    desk.write("small", "");
    let _server = server(&desk, "python3", &format!("server.py {}", address.port()));

    let settings = format!("dns = 'web.test'\nport = 80\nname-server = '{address}'");
    let agent = start(&desk, "lb-1", "", &source("web", &settings)).await;
    let before = "web-127.0.1.0-80 web-127.0.1.1-80 web-127.0.1.2-80";
    until_listed(&agent, "web", before).await;

    desk.write("broken", "");
    desk.write("moved", "");
    let after = before.replace("127.0.1", "127.0.2");
    until_listed(&agent, "web", &after).await;
}

#[tokio::test]
async fn the_backends_of_a_source_that_answers_with_samples_are_held() {
    let desk = Desk::new();
    // Each run prints the next of two backends, and adds a line to the file of its source.
    desk.write(
        "sample",
        "echo >>$1; echo 127.0.0.1:$((80 + $(wc -l <$1) % 2))",
    );
    let sources = [
        source("held", "command = 'sh sample held'\nhold-obsolete = '1h'"),
        source("plain", "command = 'sh sample plain'"),
    ];
    let agent = start(&desk, "lb-1", "", &sources.concat()).await;

    let runs = || desk.read("plain").lines().count();
    let drains = || desk.ok(&agent, &["events"]).matches("drain plain-").count();
    until("the source is followed", || drains() > 0).await;
    let first_run = runs();
    until("the samples are recognised", || runs() >= first_run + 30).await;

    let drains_before = drains();
    let runs_before = runs();
    until("more samples have come", || runs() >= runs_before + 6).await;

    assert_eq!(drains(), drains_before);
    until_listed(&agent, "plain", "plain-127.0.0.1-80 plain-127.0.0.1-81").await;
    until_listed(&agent, "held", "held-127.0.0.1-80 held-127.0.0.1-81").await;
    let events = desk.ok(&agent, &["events"]);
    assert!(!events.contains("drain held-"), "{events}");
}

#[tokio::test]
async fn a_command_may_leave_a_child_behind_but_not_print_two_addresses_as_one_backend() {
    let desk = Desk::new();
    put(&desk, "list", "127.0.0.1");
    // The child holds both pipes until the agent has gone.
    let lines = "port = 80\ncommand = 'tail --pid=$PPID -f /dev/null & cat list'";
    let agent = start(&desk, "lb-1", "", &source("web", lines)).await;
    until_listed(&agent, "web", "web-127.0.0.1-80").await;
    put(&desk, "list", "127.0.0.1 127.0.0.2");
    until_says(&agent, "web", "line 1: it has several addresses").await;
}

#[tokio::test]
async fn pools_follow_all_records_of_dnsmasq() {
    if !require("dnsmasq", "--version") {
        return;
    }
    let (desk, at) = (Desk::new(), reserved_port());
    let dnsmasq = |records: &str| {
        let own =
            "-k -C /dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces -a 127.0.0.1";
        server(
            &desk,
            "dnsmasq",
            &format!("{own} -p {} {records}", at.port()),
        )
    };
    // 60 addresses do not fit a datagram. Without `--local`, dnsmasq refuses the question for AAAA.
    let many: Vec<_> = (1..=60)
        .map(|n| format!("--host-record=many.test,127.0.1.{n}"))
        .collect();
    let service = "-W _http._tcp.test,a.test,81,1,0 -W _http._tcp.test,b.test,82,1,30 -W _http._tcp.test,a.test,83,2,1";
    let server = dnsmasq(&format!(
        "{} {service} --host-record=a.test,127.0.0.1,::1 --host-record=b.test,::1",
        many.join(" ")
    ));
    let sources = [
        ("many", "dns = 'many.test'\nport = 80"),
        ("both", "dns = 'A.test.'\nport = 80"),
        (
            "six",
            "dns = 'a.test'\ntype = 'AAAA'\nport = 80\ntcp = true",
        ),
        ("srv", "dns = '_http._tcp.test'"),
    ];
    let sources =
        sources.map(|(pool, lines)| source(pool, &format!("{lines}\nname-server = '{at}'")));
    let agent = start(&desk, "lb-1", "", &sources.concat()).await;
    let wanted = [
        "both-127.0.0.1-80",
        "six---1-80",
        "srv---1-82 srv-127.0.0.1-81",
    ];
    let is_whole = || {
        pool(&agent, "many").len() == 60
            && ["both", "six", "srv"].map(|it| listed(&agent, it)) == wanted
    };
    until("all records are listed", is_whole).await;
    assert!(
        pool(&agent, "srv")
            .values()
            .map(|row| row["entry"]["weight"].as_u64())
            .eq([Some(30), Some(1)])
    );

    drop(server);
    until_says(&agent, "many", "name server").await;
    let server = dnsmasq(&format!(
        "{service} --host-record=a.test,::1 --local=/many.test/b.test/"
    ));
    for (source, says) in [
        ("many", "does not exist"),
        ("both", "only one of A and AAAA"),
        ("srv", "\"b.test\" does not exist"),
    ] {
        until_says(&agent, source, says).await;
    }
    assert!(is_whole());
    drop(server);
    let _server = dnsmasq("--host-record=a.test,127.0.0.2 --local=/test/");
    until_listed(&agent, "both", "both-127.0.0.2-80").await;
    until_says(&agent, "six", "has no address").await;
    assert_eq!(listed(&agent, "six"), wanted[1]);
}

#[test]
fn a_wrong_source_is_refused_with_the_remedy() {
    let desk = Desk::new();
    for (settings, says) in [
        (source("web", ""), "either dns or command"),
        (source("web", "dns = 'a.test'"), "port = 80"),
        (source("web", "dns = 'a.test:80'"), "use a full name"),
        (source("web", "dns = 'a.test'\ntype = 'MX'"), "\"SRV\""),
        (
            source("web", "dns = '_a.test'\nname-server = 'ns'"),
            "IP:PORT",
        ),
        (source("web", "command = 'true'\ntimeout = 0"), "100ms"),
        (source("web", "command = 'true'\ntcp = true"), "are for dns"),
        (source("web", "command = 'true'").repeat(2), "two sources"),
        ("[[source]]\ncommand = 'true'".into(), "needs a pool"),
    ] {
        desk.configure("lb-1", "bind-port = 0", &settings);
        let ran = outcome(
            &desk
                .command(&["agent", "--config", "lb-1.toml"])
                .output()
                .unwrap(),
        );
        assert!(
            ran.code == Some(3) && ran.err.contains(says),
            "{settings}\n{}",
            ran.err
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gone_backend_is_drained_first_even_across_a_restart() {
    let desk = Desk::new();
    let program = Cluster::new(node(&desk.authority, "proxy", &[])).unwrap();
    let fleet = Fleet::attach(&program).unwrap();
    program.start().await.unwrap();
    let seeds = format!("seeds = ['{}']", program.local_node().address);
    let all = "a 127.0.0.1:1\nb 127.0.0.1:2\nc 127.0.0.1:3\nd 127.0.0.1:4\ne 127.0.0.1:5";
    put(&desk, "list", all);
    let agent = start(
        &desk,
        "lb-1",
        &seeds,
        &source("web", "command = 'cat list'"),
    )
    .await;
    until_listed(&agent, "web", "a b c d e").await;
    let [_b, _c, _d, request] = ["b", "c", "d", "e"].map(|name| fleet.opened(name));
    desk.ok(&agent, &["drain", "b"]);
    put(&desk, "list", "a 127.0.0.1:1");
    until_listed(
        &agent,
        "web",
        "a b:draining c:draining d:draining e:draining",
    )
    .await;
    desk.ok(&agent, &["drain", "c"]);
    let is_taken_over = || {
        fleet
            .drains()
            .status("c")
            .orders
            .iter()
            .any(|order| order.drain.why.is_empty())
    };
    until("the program has the operator's order", is_taken_over).await;

    drop(agent);
    put(&desk, "list", all.rsplit_once('\n').unwrap().0);
    let agent = desk.start_configured("lb-1").await;
    until_listed(&agent, "web", "a b:draining c:draining d e:draining").await;
    drop(request);
    until("e is removed, and its drain too", || {
        !fleet.drains().all().contains_key("e")
    })
    .await;
    assert_eq!(listed(&agent, "web"), "a b:draining c:draining d");

    drop(agent);
    put(&desk, "list", "a 127.0.0.1:1");
    let agent = start(
        &desk,
        "lb-1",
        &seeds,
        &source("web", "command = 'cat list'\ndrain-timeout = 0.1"),
    )
    .await;
    until_listed(&agent, "web", "a").await;
    until("the timeout is logged", || {
        desk.log("lb-1").contains("within drain-timeout")
    })
    .await;
    program.stop().await.unwrap();
}

#[tokio::test]
async fn one_able_agent_writes_and_another_takes_over() {
    let (desk, mut agents) = (Desk::new(), Vec::<Agent>::new());
    for (name, state) in [
        ("lb-1", "unable"),
        ("ops-2", "writing"),
        ("ops-1", "standby"),
    ] {
        if state != "unable" {
            desk.grant(name, "operator");
        }
        put(
            &desk,
            &format!("{name}.list"),
            &format!("by-{name} 127.0.0.1:80"),
        );
        let seeds: Vec<_> = agents.iter().map(|agent| &agent.address).collect();
        let settings = source("web", &format!("command = 'cat {name}.list'"));
        let agent = start(
            &desk,
            name,
            &format!("roles = 'enforce'\nseeds = {seeds:?}"),
            &settings,
        )
        .await;
        until(state, || {
            rows(&agent, "sources")
                .iter()
                .any(|row| row["node_id"] == name && row["state"] == state)
        })
        .await;
        agents.push(agent);
    }
    until_listed(&agents[0], "web", "by-ops-2").await;
    assert!(!desk.log("ops-1").contains("now writes"));
    put(&desk, "ops-2.list", "");
    until_listed(&agents[0], "web", "by-ops-1").await;
    put(&desk, "ops-2.list", "again 127.0.0.1:80");
    agents[0].signal("TERM");
    agents[0].ended().await;
    agents.pop();
    until_listed(&agents[1], "web", "again").await;
}

/// Starts etcd and an API server, and writes a `kubeconfig` for them.
fn kubernetes(desk: &Desk) -> [Process; 2] {
    let [store, peer, api] = [(); 3].map(|()| reserved_port());
    let made = Command::new("openssl")
        .args(["genrsa", "-out"])
        .arg(desk.path("accounts.key"))
        .output();
    assert!(made.unwrap().status.success());
    put(desk, "users.csv", "test,test,1,system:masters\n");
    let config = json!({
        "current-context": "it",
        "clusters": [{ "name": "it", "cluster": { "server": format!("https://{api}"), "certificate-authority": "api/apiserver.crt" } }],
        "users": [{ "name": "it", "user": { "token": "test" } }],
        "contexts": [{ "name": "it", "context": { "cluster": "it", "user": "it" } }],
    });
    put(desk, "kubeconfig", &config.to_string());
    let etcd = format!(
        "--listen-client-urls http://{store} --advertise-client-urls http://{store} --listen-peer-urls http://{peer} \
         --initial-advertise-peer-urls http://{peer} --initial-cluster default=http://{peer}"
    );
    let api_server = format!(
        "--etcd-servers http://{store} --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {} \
         --endpoint-reconciler-type none --cert-dir api --token-auth-file users.csv --service-account-issuer test \
         --service-account-key-file accounts.key --service-account-signing-key-file accounts.key",
        api.port()
    );
    [
        server(desk, "etcd", &etcd),
        server(desk, "kube-apiserver", &api_server),
    ]
}

#[tokio::test]
#[ignore = "needs Kubernetes; `.ci/release services` runs it"]
async fn the_manuals_recipe_follows_endpoint_slices() {
    let programs = [
        ("etcd", "--version"),
        ("kube-apiserver", "--version"),
        ("kubectl", "help"),
        ("openssl", "version"),
    ];
    if !programs
        .iter()
        .all(|(program, argument)| require(program, argument))
    {
        return;
    }
    let desk = Desk::new();
    let servers = kubernetes(&desk);
    let slice = |name: &str, endpoints: Value| {
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "endpoints": endpoints,
            "addressType": if name == "six" { "IPv6" } else { "IPv4" },
            "metadata": { "name": name, "labels": { "kubernetes.io/service-name": "web" } },
            "ports": [{ "name": "metrics", "port": 9100 }, { "name": "http", "port": 8080 }],
        });
        put(&desk, "slice.json", &slice.to_string());
        let arguments = "--kubeconfig kubeconfig --cache-dir cache apply --server-side --validate=false -f slice.json";
        server(&desk, "kubectl", arguments)
            .0
            .wait()
            .unwrap()
            .success()
    };
    // The API refuses loopback addresses. Nothing connects to these.
    let endpoints = |is_running: bool| {
        json!([
            { "addresses": ["192.0.2.1"], "conditions": { "ready": false, "terminating": !is_running }, "zone": "fra", "targetRef": { "name": "web-x" } },
            { "addresses": ["192.0.2.2"] },
            { "addresses": ["192.0.2.3"], "conditions": { "ready": false, "serving": true, "terminating": true } },
        ])
    };
    until("the API server answers", || slice("empty", Value::Null)).await;
    assert!(
        slice("four", endpoints(true)) && slice("six", json!([{ "addresses": ["2001:db8::1"] }]))
    );

    let recipe = include_str!("../../docs/sources.md")
        .split_once("## Kubernetes")
        .unwrap()
        .1;
    let block = |head: &str| {
        recipe
            .split_once(head)
            .unwrap()
            .1
            .split_once("```")
            .unwrap()
            .0
    };
    put(&desk, "endpoints.tmpl", block("```text\n"));
    let (source, _check) = block("```toml\n").split_once("[[check]]").unwrap();
    let settings = source.replace("/var/lib/phalanx/", "") + "interval = '500ms'";
    let agent = start(&desk, "lb-1", "", &settings).await;
    let others = "web-192.0.2.2-8080 web-2001-db8--1-8080";
    until_listed(&agent, "web", &format!("web-192.0.2.1-8080 {others}")).await;
    let entry = &pool(&agent, "web")["web-192.0.2.1-8080"]["entry"];
    assert_eq!(
        (&entry["zone"], &entry["labels"]["pod"]),
        (&json!("fra"), &json!("web-x"))
    );
    assert!(slice("four", endpoints(false)));
    until_listed(&agent, "web", others).await;
    drop(servers);
    until_says(&agent, "web", "the command failed").await;
    assert_eq!(listed(&agent, "web"), others);
}
