//! Agents at two sites behind NAT that reach a hub but not each other, with an HAProxy at the second site.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::SocketAddr,
    os::unix::net::UnixStream,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use phalanx::{Authority, NodeId};
use serde_json::{Value, json};

use crate::{
    net::{Host, Net, tell},
    node::LIMIT,
    relay::{LOST, ONE_WAY, Relay},
    skip::{REQUIRE_ALL, require},
};

const PHALANX: &str = env!("CARGO_BIN_EXE_phalanx");
/// The hub's network, and those of the spokes' gateways.
const LANS: [&str; 3] = ["10.9.1", "10.9.2", "10.9.3"];
const DRAINS: usize = 7;
const HAPROXY: &str = "global\n stats socket unix@haproxy.sock mode 600 level admin\n nbthread 1\n maxconn 20\n\
    defaults\n mode http\n timeout connect 60s\n timeout client 60s\n timeout server 60s\n\
    frontend front\n bind 127.0.0.1:8080\n default_backend web\n\
    backend web\n server web-1 127.0.0.1:8081\n server web-2 127.0.0.1:8082\n";

/// The processes of a test and their files. Each ends with it.
struct Sites {
    authority: Authority,
    dir: tempfile::TempDir,
    children: Vec<Child>,
}

impl Drop for Sites {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Sites {
    fn spawn(&mut self, name: &str, command: &mut Command) {
        let log = fs::File::create(self.dir.path().join(format!("{name}.log"))).unwrap();
        command.current_dir(self.dir.path()).env_remove(REQUIRE_ALL).stdout(Stdio::null()).stderr(log);
        self.children.push(command.spawn().unwrap());
    }

    /// Starts an agent whose zone is the first part of its name.
    fn start_agent(&mut self, host: &Host, name: &str, port: u16, tables: &str) {
        self.authority
            .issue(&NodeId::new(name).unwrap())
            .unwrap()
            .write_to(self.dir.path().join(name))
            .unwrap();
        let (zone, config) = (name.split('-').next().unwrap(), format!("{name}.toml"));
        let text = format!(
            "[cluster]\nenabled = true\nzone = '{zone}'\nbind-port = {port}\n\
             seeds = ['10.9.1.1:7946', '10.9.1.2:7946']\n\
             tls = {{ ca = '{name}/ca.pem', cert = '{name}/cert.pem', key = '{name}/key.pem' }}\n\
             [agent]\nsocket = '{name}.sock'\n{tables}"
        );
        fs::write(self.dir.path().join(&config), text).unwrap();
        self.spawn(name, host.command(PHALANX).args(["agent", "--config", &config]));
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(format!("{name}.log"))).unwrap()
    }

    fn send(&self, name: &str, line: &str) -> Option<UnixStream> {
        let mut socket = UnixStream::connect(self.dir.path().join(format!("{name}.sock"))).ok()?;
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
        let mut command = Command::new(PHALANX);
        command.args(arguments.split(' ')).args(["--socket", &format!("{name}.sock")]);
        let output = command.current_dir(self.dir.path()).env_remove(REQUIRE_ALL).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{arguments}: {text}");
        text
    }

    /// Whether HAProxy sends new requests to `web-1`; `None` while it does not answer.
    fn is_in_use(&self) -> Option<bool> {
        let mut rows = String::new();
        self.send("haproxy", "show stat -1 4 -1")?.read_to_string(&mut rows).ok()?;
        let state = rows.lines().find(|row| row.starts_with("web,web-1,"))?.split(',').nth(17)?;
        Some(!state.starts_with("DRAIN") && !state.starts_with("MAINT"))
    }

    async fn until(&self, what: &str, every: Duration, is_so: impl Fn() -> bool) {
        let begun = Instant::now();
        while !is_so() {
            assert!(begun.elapsed() < LIMIT, "not within {LIMIT:?}: {what}\n{}", self.log("east-1"));
            tokio::time::sleep(every).await;
        }
    }
}

/// Starts two agents at each site. A gateway keeps source ports, so the agents behind it use different ones.
async fn start(net: &mut Net) -> (Relay, Sites) {
    let (authority, dir) = (Authority::generate("edge").unwrap(), tempfile::tempdir().unwrap());
    let (mut sites, router) = (Sites { authority, dir, children: Vec::new() }, net.router("between"));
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
            fs::write(sites.dir.path().join("haproxy.cfg"), HAPROXY).unwrap();
            sites.spawn("haproxy", host.command("haproxy").args(["-db", "-f", "haproxy.cfg"]));
            tables = "[haproxy]\nsocket = 'haproxy.sock'\n";
        }
        sites.start_agent(host, name, *port, tables);
    }
    (relay, sites)
}

#[cfg(feature = "slow-tests")]
mod slow {
    use super::*;

    #[tokio::test]
    async fn a_drain_in_one_spoke_reaches_the_haproxy_of_the_other_through_the_hub() {
        let Some(mut net) = Net::new(&["ip", "nft"]).filter(|_| require("haproxy", "-v")) else { return };
        let (_relay, sites) = start(&mut net).await;
        let (begun, slowly) = (Instant::now(), Duration::from_millis(100));
        for (name, other) in [("east-1", "west"), ("west-1", "east")] {
            let knows_hub = || {
                let summary =
                    sites.ask(name, &json!({ "command": "members" }))["summary"]["text"].to_string();
                summary.contains("1 zone reached only through hub-")
                    && summary.contains(&format!("{other}; all 6"))
            };
            sites.until("the spokes find the hub", slowly, knows_hub).await;
            let is_synced = || sites.ask(name, &json!({ "command": "info" }))["info"]["synced"] == true;
            sites.until("they are synced", slowly, is_synced).await;
        }
        tell(&format!("two spokes behind NAT are synced and know their hub after {:.1?}", begun.elapsed()));
        let is_steered = || {
            sites.run("east-1", "balancers").lines().any(|row| row.contains("west-1") && row.contains(" ok"))
        };
        sites.until("HAProxy is steered", slowly, is_steered).await;

        // Only the other spoke's HAProxy knows the name, and no query gets there.
        let (drain, mut times) =
            (json!({ "command": "drain", "backend": "web-1", "force": true }), Vec::new());
        for _ in 0..DRAINS {
            let given = Instant::now();
            let answer = sites.send("east-1", &drain.to_string()).unwrap();
            sites
                .until("HAProxy drains", Duration::from_millis(2), || sites.is_in_use() == Some(false))
                .await;
            times.push(given.elapsed());
            assert!(BufReader::new(answer).lines().next().unwrap().unwrap().contains("\"ok\":true"));
            sites.run("east-1", "undrain web-1");
            sites.until("HAProxy resumes", slowly, || sites.is_in_use() == Some(true)).await;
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
        assert!(written.contains("west-1 confirmed second-hand, through hub-"), "{written}");
        assert_eq!(sites.run("east-1", "members").matches("via hub-").count(), 2);
        assert!(sites.run("east-1", "explain west-2").contains("reached only through hub-"));
        let is_logged = || sites.log("east-1").contains("a zone is reached only through another node");
        sites.until("the log names the zone", slowly, is_logged).await;
        assert!(!sites.log("east-1").contains("is its advertise-address right"), "{}", sites.log("east-1"));
    }
}
