//! Agents at two sites behind NAT that reach a hub but not each other, with an HAProxy at the
//! second site.

mod known_faults;

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::SocketAddr,
    os::unix::net::UnixStream,
    process::{Command, Stdio},
    time::Instant,
};

use serde_json::{Value, json};

use crate::{
    netns::relay::{LOST, ONE_WAY, Relay},
    support::{
        agents::{Desk, PHALANX},
        namespaces::{Host, Net, tell},
        process::{Process, without_settings},
        skip::require,
        wait::{LIMIT, until},
    },
};

/// The hub's network, and those of the spokes' gateways.
const LANS: [&str; 3] = ["10.9.1", "10.9.2", "10.9.3"];
const DRAINS: usize = 7;
const HAPROXY: &str = "global\n stats socket unix@haproxy.sock mode 600 level admin\n nbthread 1\n maxconn 20\n\
    defaults\n mode http\n timeout connect 60s\n timeout client 60s\n timeout server 60s\n\
    frontend front\n bind 127.0.0.1:8080\n default_backend web\n\
    backend web\n server web-1 127.0.0.1:8081\n server web-2 127.0.0.1:8082\n";

/// The processes of the test, and their files.
struct Sites {
    processes: Vec<Process>,
    desk: Desk,
}

impl Sites {
    fn spawn(&mut self, name: &str, command: &mut Command) {
        without_settings(command)
            .current_dir(self.desk.dir.path())
            .stdout(Stdio::null());
        self.processes.push(self.desk.logged(name, command));
    }

    /// Starts an agent whose zone is the first part of its name.
    fn start_agent(&mut self, host: &Host, name: &str, port: u16, tables: &str) {
        self.desk.certify(name);
        let (zone, config) = (name.split('-').next().unwrap(), format!("{name}.toml"));
        let text = format!(
            "[cluster]\nenabled = true\nzone = '{zone}'\nbind-port = {port}\n\
             seeds = ['10.9.1.1:7946', '10.9.1.2:7946']\n\
             tls = {{ ca = '{name}/ca.pem', cert = '{name}/cert.pem', key = '{name}/key.pem' }}\n\
             [agent]\nsocket = '{name}.sock'\n{tables}"
        );
        self.desk.write(&config, text);
        self.spawn(
            name,
            host.command(PHALANX).args(["agent", "--config", &config]),
        );
    }

    fn send(&self, name: &str, line: &str) -> Option<UnixStream> {
        let mut socket = UnixStream::connect(self.desk.path(&format!("{name}.sock"))).ok()?;
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        socket.write_all(format!("{line}\n").as_bytes()).ok()?;
        Some(socket)
    }

    /// An agent's answer to a request; null while it does not listen.
    fn ask(&self, name: &str, request: &Value) -> Value {
        let line = self
            .send(name, &request.to_string())
            .and_then(|socket| BufReader::new(socket).lines().next()?.ok());
        line.map_or(Value::Null, |line| serde_json::from_str(&line).unwrap())
    }

    /// The output of a command that must succeed.
    fn run(&self, name: &str, arguments: &str) -> String {
        self.desk
            .line(&format!("{arguments} --socket {name}.sock"), 0)
    }

    /// Whether HAProxy sends new requests to `web-1`; `None` while it does not answer.
    fn is_in_use(&self) -> Option<bool> {
        let mut rows = String::new();
        self.send("haproxy", "show stat -1 4 -1")?
            .read_to_string(&mut rows)
            .ok()?;
        let state = rows
            .lines()
            .find(|row| row.starts_with("web,web-1,"))?
            .split(',')
            .nth(17)?;
        Some(!state.starts_with("DRAIN") && !state.starts_with("MAINT"))
    }
}

/// Starts two agents at each site. A gateway keeps source ports, so the agents behind it use
/// different ones.
async fn start(net: &mut Net) -> (Relay, Sites) {
    let mut sites = Sites {
        processes: Vec::new(),
        desk: Desk::new(),
    };
    let router = net.router("between");
    let (mut agents, mut outside) = (Vec::new(), Vec::<SocketAddr>::new());
    for number in 1..=2 {
        let name = format!("hub-{number}");
        agents.push((net.plug(&router, (LANS[0], number), &name), name, 7946));
        outside.push(format!("{}.{number}:7946", LANS[0]).parse().unwrap());
    }
    for (zone, lan, inside) in [("east", LANS[1], "10.8.2"), ("west", LANS[2], "10.8.3")] {
        let gate = net.plug(&router, (lan, 1), zone);
        gate.set(&[("ip_forward", 1)]);
        gate.nft(
            "table ip gate {\nchain out { type nat hook postrouting priority 100; oif eth0 masquerade; }\n}",
        );
        for (number, port) in [(1, 7946), (2, 7947)] {
            let name = format!("{zone}-{number}");
            agents.push((net.plug(&gate, (inside, number), &name), name, port));
            outside.push(format!("{lan}.1:{port}").parse().unwrap());
        }
    }
    let relay = Relay::between(&router, &LANS, &outside).await;
    for (host, name, port) in &agents {
        let mut tables = "";
        if name == "west-1" {
            sites.desk.write("haproxy.cfg", HAPROXY);
            sites.spawn(
                "haproxy",
                host.command("haproxy").args(["-db", "-f", "haproxy.cfg"]),
            );
            tables = "[haproxy]\nsocket = 'haproxy.sock'\n";
        }
        sites.start_agent(host, name, *port, tables);
    }
    (relay, sites)
}

/// Waits until the spokes are synced through the hub, and one knows the other's HAProxy.
async fn until_steered(sites: &Sites) {
    let begun = Instant::now();
    for (name, other) in [("east-1", "west"), ("west-1", "east")] {
        let knows_hub = || {
            let summary =
                sites.ask(name, &json!({ "command": "members" }))["summary"]["text"].to_string();
            summary.contains("1 zone reached only through hub-")
                && summary.contains(&format!("{other}; all 6"))
        };
        until("the spokes find the hub", knows_hub).await;
        let is_synced = || sites.ask(name, &json!({ "command": "info" }))["info"]["synced"] == true;
        until("they are synced", is_synced).await;
    }
    tell(&format!(
        "two spokes behind NAT are synced and know their hub after {:.1?}",
        begun.elapsed()
    ));
    let is_steered = || {
        sites
            .run("east-1", "balancers")
            .lines()
            .any(|row| row.contains("west-1") && row.contains(" ok"))
    };
    until("HAProxy is steered", is_steered).await;
}

#[tokio::test]
async fn a_drain_in_one_spoke_reaches_the_haproxy_of_the_other_through_the_hub() {
    let Some(mut net) = Net::new(&["ip", "nft"]).filter(|_| require("haproxy", "-v")) else {
        return;
    };
    let (_relay, sites) = start(&mut net).await;
    until_steered(&sites).await;

    // Only the other spoke's HAProxy knows the name, and no query gets there.
    let (drain, mut times) = (
        json!({ "command": "drain", "backend": "web-1", "force": true }),
        Vec::new(),
    );
    for _ in 0..DRAINS {
        let given = Instant::now();
        let answer = sites.send("east-1", &drain.to_string()).unwrap();
        until("HAProxy drains", || sites.is_in_use() == Some(false)).await;
        times.push(given.elapsed());
        assert!(
            BufReader::new(answer)
                .lines()
                .next()
                .unwrap()
                .unwrap()
                .contains("\"ok\":true")
        );
        sites.run("east-1", "undrain web-1 --all");
        until("HAProxy resumes", || sites.is_in_use() == Some(true)).await;
    }
    times.sort_unstable();
    let given = Instant::now();
    sites.run("east-1", "drain web-1 --force --wait 60");
    assert_eq!(sites.is_in_use(), Some(false));
    tell(&format!(
        "{ONE_WAY:?} links, {LOST} ‰ lost: a drain reaches the other spoke's HAProxy in {:.0?} (median of {DRAINS}, \
         at most {:.0?}); drain --wait returns after {:.0?}",
        times[DRAINS / 2],
        times[DRAINS - 1],
        given.elapsed()
    ));

    let written = sites.run("east-1", "set routes web on --wait 60");
    assert!(
        written.contains("west-1 confirmed second-hand, through hub-"),
        "{written}"
    );
    assert_eq!(
        sites.run("east-1", "members").matches("via hub-").count(),
        2
    );
    assert!(
        sites
            .run("east-1", "explain west-2")
            .contains("reached only through hub-")
    );
    let is_logged = || {
        sites
            .desk
            .log("east-1")
            .contains("a zone is reached only through another node")
    };
    until("the log names the zone", is_logged).await;
    assert!(
        !sites
            .desk
            .log("east-1")
            .contains("is its advertise-address right"),
        "{}",
        sites.desk.log("east-1")
    );
}
