//! The rules of `contrib/alerts.yml` fire in a real Prometheus that scrapes real agents, and the
//! dashboard's queries run.
//!
//! Prometheus scrapes two clusters: the job `troubled` has every fault, and the job `healthy` has
//! none.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    net::{SocketAddr, TcpStream},
    time::Instant,
};

use serde_json::{Value, json};

use crate::support::{
    agents::{Agent, Desk},
    balancers::{Program, UPSTREAM_TEMPLATE, http::Backend},
    ports::reserved_port,
    wait::{LIMIT, until},
};

/// A pool's name that needs escaping in a label.
const ODD_POOL: &str = r#"a"b\c"#;

/// Each alert, with labels that it must have.
fn expected() -> Vec<(&'static str, Value)> {
    let at_lb_1 = |balancer| json!({"node_id": "lb-1", "balancer": balancer});
    vec![
        ("PhalanxPoolEmpty", json!({"node_id": "lb-1"})),
        (
            "PhalanxPoolDegraded",
            json!({"node_id": "lb-1", "pool": ODD_POOL}),
        ),
        ("PhalanxBackendsDown", json!({"state": "down"})),
        ("PhalanxNodeFrozen", json!({"node_id": "lb-2"})),
        ("PhalanxStateUnsaved", json!({"node_id": "lb-2"})),
        (
            "PhalanxStoreGrowing",
            json!({"node_id": "lb-1", "type": "pages"}),
        ),
        ("PhalanxDrainOld", json!({"backend": "web-1"})),
        ("PhalanxDrainUnknown", json!({})),
        ("PhalanxRollStopped", json!({"backend": "left"})),
        ("PhalanxBalancerUnreachable", at_lb_1("misplaced")),
        ("PhalanxBalancerRefusing", at_lb_1("operator")),
        ("PhalanxBalancerOutdated", at_lb_1("unloaded")),
        ("PhalanxBalancerStopped", at_lb_1("stopped")),
        (
            "PhalanxBalancerUnattended",
            json!({"agent": "lb-3", "balancer": "orphan"}),
        ),
        ("PhalanxVersionsMixed", json!({})),
        ("PhalanxLimitOverflows", json!({"node_id": "lb-2"})),
        ("PhalanxOrdersRefused", json!({"node_id": "lb-2"})),
        ("PhalanxLimitsUnmatched", json!({"node_id": "lb-1"})),
        ("PhalanxLimitDeniesMost", json!({"rule": "tight"})),
    ]
}

/// The agents' ports for metrics and for limits.
struct Ports {
    healthy: SocketAddr,
    healthy_limits: SocketAddr,
    troubled: [SocketAddr; 2],
    troubled_limits: SocketAddr,
}

impl Ports {
    fn reserve() -> Self {
        let [healthy, healthy_limits, one, two, troubled_limits] =
            [(); 5].map(|()| reserved_port());
        Self {
            healthy,
            healthy_limits,
            troubled: [one, two],
            troubled_limits,
        }
    }
}

async fn start_healthy(desk: &Desk, ports: &Ports, haproxy: &Program) -> Agent {
    let own = format!(
        "metrics = '{}'\nlimits-http = '{}'",
        ports.healthy, ports.healthy_limits
    );
    desk.configure(
        "well",
        "bind-port = 0",
        &format!("{own}\n{}", haproxy.table),
    );
    let agent = desk.start_configured("well").await;
    desk.ok(&agent, &["limits", "set", "wide", "api/*", "100000/s"]);
    agent
}

/// Starts `lb-1` with the faulty balancers and a frozen `lb-2`. `lb-3` joins with a balancer, and
/// leaves.
///
/// `lb-1` has no floor, which would keep failing backends ready.
async fn start_troubled(desk: &Desk, ports: &Ports, haproxies: &[&str]) -> [Agent; 2] {
    fs::write(desk.path("list.tmpl"), UPSTREAM_TEMPLATE).unwrap();
    let template = |name: &str, command: &str| {
        format!(
            "[[template]]\nname = '{name}'\nsource = 'list.tmpl'\ntarget = '{name}.conf'\ncommand = '{command}'\n"
        )
    };
    let settings = format!(
        "metrics = '{}'\nlimits-http = '{}'\nmin-ready = 0\n[[check]]\ntcp = true\ninterval = 0.2\n\
         [[haproxy]]\nname = 'misplaced'\nsocket = 'nowhere.sock'\n{}{}",
        ports.troubled[0],
        ports.troubled_limits,
        haproxies.concat(),
        template("unloaded", "false"),
    );
    desk.configure("lb-1", "bind-port = 0", &settings);
    let one = desk.start_configured("lb-1").await;
    let joining = format!("bind-port = 0\nseeds = ['{}']", one.address);
    // In the place of the file's draft.
    fs::create_dir_all(desk.path("state/.lb-2.state.phalanx-new")).unwrap();
    let unsaved = format!("{joining}\nstate-dir = 'state'\npersist-state = true");
    desk.configure(
        "lb-2",
        &unsaved,
        &format!("metrics = '{}'", ports.troubled[1]),
    );
    desk.configure("lb-3", &joining, &template("orphan", "true"));
    let (two, mut three) = (
        desk.start_configured("lb-2").await,
        desk.start_configured("lb-3").await,
    );
    until("lb-3 has shared its balancer", || {
        desk.run(&one, &["get", "lb-balancers"], "")
            .out
            .contains("orphan")
    })
    .await;
    three.signal("TERM");
    three.ended().await;
    desk.ok(&two, &["freeze"]);
    [one, two]
}

fn has_balancer(desk: &Desk, agent: &Agent, name: &str, condition: &str) -> bool {
    let reply: Value =
        serde_json::from_str(&desk.run(agent, &["balancers", "--json"], "").out).unwrap();
    let rows = reply["balancers"].as_array().unwrap();
    rows.iter()
        .any(|row| row["balancer"] == name && row["condition"] == condition)
}

/// Drains `web-1`, and lists one pool with a third of its backends up and one with none.
fn give_orders(desk: &Desk, agent: &Agent, listening: SocketAddr) {
    // The commands may warn of the faults, so only their exit code counts.
    let order = |arguments: &[&str]| {
        let outcome = desk.run(agent, arguments, "");
        assert_eq!(
            outcome.code,
            Some(0),
            "{arguments:?}\n{}{}",
            outcome.out,
            outcome.err
        );
    };
    order(&["drain", "web-1", "--below-floor"]);
    // No roll begins beside these balancers, so the test writes the drain that one would leave.
    order(&[
        "set",
        "drain",
        "left",
        r#"{"proxy_name":"web","who":"roll 0a1b2c3d of alice"}"#,
        "--json",
    ]);
    for (name, address, pool) in [
        ("up", listening, ODD_POOL),
        ("down-1", reserved_port(), ODD_POOL),
        ("down-2", reserved_port(), ODD_POOL),
        ("down-3", reserved_port(), "dark"),
    ] {
        order(&[
            "backends",
            "add",
            name,
            &address.to_string(),
            "--pool",
            pool,
        ]);
    }
}

/// Sends checks for one user, on one connection.
fn check_limit(port: SocketAddr, domain: &str, count: usize) {
    let head =
        format!("GET /check/{domain}/header=x-user HTTP/1.1\r\nHost: localhost\r\nX-User: ann\r\n");
    let requests = format!("{head}\r\n").repeat(count - 1) + &head + "Connection: close\r\n\r\n";
    assert_eq!(
        exchange(port, &requests).matches("HTTP/1.1 ").count(),
        count
    );
}

/// Sends requests, and reads until the server closes.
fn exchange(server: SocketAddr, requests: &str) -> String {
    let mut stream = TcpStream::connect(server).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.write_all(requests.as_bytes()).unwrap();
    io::read_to_string(stream).unwrap()
}

/// The rules with each `for` and a subquery's step cut to a second, and a day's age of a drain to
/// two seconds.
fn hastened_rules() -> String {
    let hasten = |line: &str| match line.split_once("for: ") {
        Some((indent, _)) if indent.trim().is_empty() => format!("{indent}for: 1s\n"),
        _ => line.replace("> 86400", "> 2").replace("[1h:1m]", "[1m:1s]") + "\n",
    };
    include_str!("../../../contrib/alerts.yml")
        .lines()
        .map(hasten)
        .collect()
}

struct Prometheus(Program);

impl Prometheus {
    fn new(desk: &Desk, ports: &Ports) -> Option<Self> {
        let mut program = Program::new("prometheus", "prometheus", desk.dir.path())?;
        // Only one version is built, so the scrape of lb-2 is relabelled as another.
        let other_version = json!({
            "source_labels": ["__name__", "node_id"], "regex": "phalanx_build_info;lb-2",
            "target_label": "version", "replacement": "0.0.0",
        });
        // A real overflow takes 16,384 denied keys within five seconds, which a busy machine does
        // not manage. So a counter of lb-2 that always grows stands in; lb-2 has no port for
        // limits, and thus no such series of its own.
        let overflows = json!({
            "source_labels": ["__name__", "node_id"], "regex": "phalanx_probes_total;lb-2",
            "target_label": "__name__", "replacement": "phalanx_limit_overflows_total",
        });
        // Enforcing roles would keep this cluster from taking the test's orders, so another counter
        // stands in here too.
        let no_refusals = json!({
            "source_labels": ["__name__", "node_id"], "regex": "phalanx_orders_refused_total;lb-2", "action": "drop",
        });
        let refusals = json!({
            "source_labels": ["__name__", "node_id"], "regex": "phalanx_messages_sent_total;lb-2",
            "target_label": "__name__", "replacement": "phalanx_orders_refused_total",
        });
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [
                {"job_name": "healthy", "static_configs": [{"targets": [ports.healthy]}]},
                {
                    "job_name": "troubled", "static_configs": [{"targets": ports.troubled}],
                    "metric_relabel_configs": [other_version, overflows, no_refusals, refusals],
                },
            ],
        });
        fs::write(desk.path("prometheus.yml"), config.to_string()).unwrap();
        fs::write(desk.path("alerts.yml"), hastened_rules()).unwrap();
        program.arguments = format!(
            "--config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address={}",
            program.front
        );
        Some(Self(program))
    }

    /// The answer of the HTTP API; `Null` while Prometheus starts.
    fn get(&self, path: &str) -> Value {
        let answer = exchange(
            self.0.front,
            &format!("GET /api/v1/{path} HTTP/1.0\r\nHost: localhost\r\n\r\n"),
        );
        serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap_or_default()
    }

    fn ask(&self, expression: &str) -> Value {
        let mut path = String::from("query?query=");
        for byte in expression.bytes() {
            write!(path, "%{byte:02X}").unwrap();
        }
        self.get(&path)
    }

    /// The series that an expression gives now. Fails if Prometheus rejects it.
    fn query(&self, expression: &str) -> Vec<Value> {
        let answer = self.ask(expression);
        assert_eq!(answer["status"], "success", "{expression}: {answer}");
        answer["data"]["result"].as_array().unwrap().clone()
    }

    /// Repeats `traffic` until each of the alerts has fired for the troubled job.
    async fn await_firing(&self, mut awaited: Vec<(&str, Value)>, mut traffic: impl FnMut()) {
        let begun = Instant::now();
        until("the alerts fire", || {
            traffic();
            let answer = self.get("alerts");
            let all = answer["data"]["alerts"].as_array().into_iter().flatten();
            for alert in
                all.filter(|it| it["state"] == "firing" && it["labels"]["job"] == "troubled")
            {
                awaited.retain(|(name, labels)| {
                    let is_it = alert["labels"]["alertname"] == *name
                        && labels
                            .as_object()
                            .unwrap()
                            .iter()
                            .all(|(label, value)| alert["labels"][label] == *value);
                    if is_it {
                        let texts = &alert["annotations"];
                        assert!(!texts.to_string().contains("error expanding"), "{texts}");
                    }
                    !is_it
                });
            }
            assert!(
                begun.elapsed() < LIMIT / 2,
                "{awaited:?} do not fire: {answer}"
            );
            awaited.is_empty()
        })
        .await;
    }

    fn assert_healthy_job_is_quiet(&self) {
        for series in [
            r#"phalanx_balancer_condition{job="healthy",balancer="good",condition="ok"}"#,
            r#"phalanx_pool_backends_ready{job="healthy",pool="web"}"#,
            r#"count(phalanx_orders_refused_total{job="healthy"})"#,
            r#"count(phalanx_limit_overflows_total{job="healthy"})"#,
            r#"rate(phalanx_limit_checks_total{job="healthy",outcome="unmatched"}[1m])"#,
        ] {
            assert_eq!(
                self.query(&format!("last_over_time(({series} > 0)[1m:100ms])"))
                    .len(),
                1,
                "{series}"
            );
        }
        // Other alerts, such as that for overload, depend on the machine.
        let names: Vec<_> = expected().into_iter().map(|(name, _)| name).collect();
        let fired = |job: &str| {
            let selector = format!(
                r#"job="{job}",alertstate="firing",alertname=~"{}""#,
                names.join("|")
            );
            let series = self.query(&format!("count_over_time(ALERTS{{{selector}}}[1h])"));
            series
                .iter()
                .map(|it| it["metric"]["alertname"].to_string())
                .collect::<BTreeSet<_>>()
        };
        assert_eq!(fired("healthy"), BTreeSet::new());
        assert!(
            !fired("troubled").is_empty(),
            "the query finds alerts that have fired"
        );
    }

    /// Prometheus accepts every query, and has data for those of the rows on backends, balancers
    /// and limits.
    fn assert_dashboard_works(&self) {
        let dashboard: Value =
            serde_json::from_str(include_str!("../../../contrib/grafana.json")).unwrap();
        let (mut row, mut with_data) = ("", 0);
        for panel in dashboard["panels"].as_array().unwrap() {
            if panel["type"] == "row" {
                row = panel["title"].as_str().unwrap();
            }
            for target in panel["targets"].as_array().into_iter().flatten() {
                let expression = target["expr"].as_str().unwrap();
                let expression = expression
                    .replace("$node", ".*")
                    .replace("$__rate_interval", "1m");
                self.query(&expression);
                if ["Backends and balancers", "Rate limits"].contains(&row) {
                    // A scrape that times out on a busy machine leaves a gap.
                    let recently = format!("last_over_time(({expression})[1m:100ms])");
                    assert!(!self.query(&recently).is_empty(), "no data: {expression}");
                    with_data += 1;
                }
            }
        }
        assert!(with_data > 10, "the rows have other titles");
    }
}

#[tokio::test]
async fn alerts_fire_for_each_fault_and_not_for_a_healthy_agent() {
    let (desk, ports) = (Desk::new(), Ports::reserve());
    let backends = [Backend::start("web-1").await, Backend::start("web-2").await];
    let haproxy = |name| Program::haproxy(&desk, name, &backends);
    let (Some(mut good), Some(mut operator), Some(mut stopped), Some(mut prometheus)) = (
        haproxy("good"),
        haproxy("operator"),
        haproxy("stopped"),
        Prometheus::new(&desk, &ports),
    ) else {
        return;
    };
    let config = fs::read_to_string(desk.path("operator.cfg")).unwrap();
    fs::write(
        desk.path("operator.cfg"),
        config.replace("level admin", "level operator"),
    )
    .unwrap();
    // Prometheus goes first, since it takes five seconds to begin scraping.
    for program in [&mut prometheus.0, &mut good, &mut operator, &mut stopped] {
        program.start().await;
    }
    let _healthy = start_healthy(&desk, &ports, &good).await;
    let [one, _two] = start_troubled(&desk, &ports, &[&operator.table, &stopped.table]).await;
    until("HAProxy has answered", || {
        has_balancer(&desk, &one, "stopped", "ok")
    })
    .await;
    drop(stopped);
    give_orders(&desk, &one, backends[0].address);

    // A check that no rule matches is no fault while others match. Those have a rate only after two
    // scrapes.
    until("Prometheus has a rate of matched checks", || {
        check_limit(ports.healthy_limits, "api", 1);
        let matched =
            prometheus.ask(r#"rate(phalanx_limit_checks_total{outcome="allowed"}[1m]) > 0"#);
        matched["data"]["result"][0].is_object()
    })
    .await;
    let use_healthy = || {
        for domain in ["api", "other"] {
            check_limit(ports.healthy_limits, domain, 1);
        }
    };
    let (with_rule, awaited) = expected()
        .into_iter()
        .partition(|(name, _)| *name == "PhalanxLimitDeniesMost");
    let begun = Instant::now();
    let mut pages = 0;
    prometheus
        .await_firing(awaited, || {
            while pages <= begun.elapsed().as_secs() {
 pages += 1;
                one.connect().ask(&json!({"command": "set", "state_type": "pages", "key": pages.to_string(), "value": "x".repeat(50_000)}));
            }
            use_healthy();
            check_limit(ports.troubled_limits, "api", 1);
        })
        .await;
    desk.ok(&one, &["limits", "set", "tight", "api/*", "1/d"]);
    prometheus
        .await_firing(with_rule, || {
            use_healthy();
            check_limit(ports.troubled_limits, "api", 50);
        })
        .await;

    prometheus.assert_healthy_job_is_quiet();
    prometheus.assert_dashboard_works();
}
