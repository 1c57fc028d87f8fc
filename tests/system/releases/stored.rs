//! This build starts from the files that each release has stored, and answers as that release did.
//!
//! `record.py` has made the recordings. The programs run in a network namespace, since the files
//! name fixed ports. They run on the clock of the recording, since certificates, tokens and state
//! files age.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::{fs::PermissionsExt as _, net::UnixStream},
    path::PathBuf,
    process::Command,
    time::SystemTime,
};

use serde_json::{Value, json};

use crate::support::{
    agents::{Desk, PHALANX},
    namespaces::{Host, Net},
    process::{Process, outcome, without_settings},
    skip::{faketime, find},
    wait::{Wait, until},
};

const LAST_RELEASE: &str = include_str!("351e2046.json");
/// PKCS #8 of a P-256 key: before its scalar, and between that and its point.
const KEY_HEAD: &str = "308187020100301306072a8648ce3d020106082a8648ce3d030107046d306b0201010420";
const KEY_MIDDLE: &str = "a144034200";

#[tokio::test]
async fn the_files_and_answers_of_the_first_0_1_0_hold() {
    replay(include_str!("a471d00.json"), Upgrade::To0_2).await;
}

#[tokio::test]
async fn the_files_and_answers_of_the_second_0_1_0_hold() {
    replay(include_str!("4dc66b9.json"), Upgrade::To0_2).await;
}

#[tokio::test]
async fn the_files_and_answers_of_0_1_1_hold() {
    replay(include_str!("3d93a36e.json"), Upgrade::To0_2).await;
}

#[tokio::test]
async fn the_files_and_answers_of_0_1_2_hold() {
    replay(include_str!("3cd97aba.json"), Upgrade::To0_2).await;
}

#[tokio::test]
async fn the_files_and_answers_of_0_1_3_hold() {
    replay(include_str!("040b6225.json"), Upgrade::To0_2).await;
}

#[tokio::test]
async fn the_files_and_answers_of_0_1_4_hold() {
    replay(include_str!("61e34498.json"), Upgrade::To0_2).await;
}

#[tokio::test]
async fn the_files_and_answers_of_0_1_5_hold() {
    replay(include_str!("49dd9633.json"), Upgrade::To0_2).await;
}

#[tokio::test]
async fn the_files_and_answers_of_0_2_0_hold() {
    replay(LAST_RELEASE, Upgrade::None).await;
}

#[test]
fn each_flag_of_the_last_release_exists() {
    let recording: Value = serde_json::from_str(LAST_RELEASE).unwrap();
    let desk = Desk::new();

    for (command, flags) in recording["flags"].as_object().unwrap() {
        let help = desk.line(&format!("{command} --help"), 0);
        for flag in flags.as_array().unwrap() {
            assert!(
                help.split([' ', '\n', '[', '.']).any(|word| word == flag),
                "{command} has lost {flag}"
            );
        }
    }
}

#[tokio::test]
async fn the_root_of_0_1_0_gets_issuers_and_keeps_its_certificates_valid() {
    let recording = serde_json::from_str(include_str!("a471d00.json")).unwrap();
    let Some((_net, mut past)) = Past::unpack(&recording, Upgrade::To0_2) else {
        return;
    };
    let create_issuer = "issuer create fra --address 127.0.0.1:7947 --out fra";

    let refusal = past.run(create_issuer);
    assert_eq!(refusal["code"], 3);
    assert!(
        refusal.to_string().contains("ca allow-issuers"),
        "{refusal}"
    );

    assert_eq!(past.run("ca allow-issuers")["code"], 0);
    assert_eq!(past.run(create_issuer)["code"], 0);

    // A node starts only if its certificate leads to its root.
    fs::copy(past.desk.path("ca/ca.pem"), past.desk.path("lb-1/ca.pem")).unwrap();
    past.start("lb-1").await;
}

#[test]
fn an_answer_may_gain_fields_but_neither_lose_nor_change_one() {
    let recorded = json!({ "name": "web-1", "pools": ["web"], "age": { "@like": 0 } });
    let differs = |now: Value| difference(&recorded, &now, "").is_some();
    assert!(!differs(
        json!({ "name": "web-1", "pools": ["web"], "age": 7, "new": true })
    ));
    assert!(differs(
        json!({ "name": "web-2", "pools": ["web"], "age": 7 })
    ));
    assert!(differs(json!({ "name": "web-1", "pools": [], "age": 7 })));
    assert!(differs(
        json!({ "name": "web-1", "pools": ["web"], "age": "7 s" })
    ));
    assert!(differs(json!({ "name": "web-1", "pools": ["web"] })));
}

/// The upgrade steps that a recording needs, with the changes in the answers that come with them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Upgrade {
    None,
    To0_2,
}

async fn replay(recording: &str, upgrade: Upgrade) {
    let recording: Value = serde_json::from_str(recording).unwrap();
    let Some((_net, mut past)) = Past::unpack(&recording, upgrade) else {
        return;
    };

    for step in recording["steps"].as_array().unwrap() {
        let (kind, line) = step
            .as_object()
            .unwrap()
            .iter()
            .find(|(key, _)| *key != "answer")
            .unwrap();
        let mut answer = step["answer"].clone();
        if upgrade == Upgrade::To0_2 {
            remove_rows_of_template(&mut answer);
        }
        past.take_step(kind, line.as_str().unwrap(), &answer).await;
    }
}

/// Removes what an answer says about the template, which no longer counts as a balancer.
fn remove_rows_of_template(answer: &mut Value) {
    match answer {
        Value::Array(items) => {
            // Only the template has named the backend `nobody`.
            items.retain(|item| item["balancer"] != "template" && item["name"] != "nobody");
            items.iter_mut().for_each(remove_rows_of_template);
        }
        Value::Object(fields) => {
            fields.values_mut().for_each(remove_rows_of_template);

            // These fields have told of its doubts, and of the pool that only it has served.
            for field in ["caveat", "old_worker", "summary"] {
                fields.remove(field);
            }

            // Without a balancer, nobody counts a backend's connections.
            if fields.get("balancers") == Some(&json!([])) {
                fields.remove("open");
            }
        }
        _ => {}
    }
}

/// The host on which a recording is replayed.
struct Past {
    processes: Vec<Process>,
    host: Host,
    desk: Desk,
    faketime: PathBuf,
    haproxy: PathBuf,
    /// The seconds since the recording.
    age: i64,
    upgrade: Upgrade,
}

impl Past {
    /// Creates the host with the recording's files, in a network that must outlive it. `None` if
    /// the test is skipped.
    fn unpack(recording: &Value, upgrade: Upgrade) -> Option<(Net, Self)> {
        let mut net = Net::new(&["ip"])?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let past = Self {
            processes: Vec::new(),
            host: net.host("past"),
            desk: Desk::new(),
            faketime: faketime()?,
            haproxy: find("haproxy")?,
            age: now.cast_signed() - recording["time"].as_i64().unwrap(),
            upgrade,
        };

        for (name, file) in recording["files"].as_object().unwrap() {
            unpack(&past.desk, name, file);
        }

        // The step for a template that no balancer reads.
        if upgrade == Upgrade::To0_2 {
            let config_file = past.desk.path("lb-1/agent.toml");
            let target = "target = '../fields.txt'";
            let config = fs::read_to_string(&config_file).unwrap();
            let config = config.replace(target, &format!("{target}\nbalancer = false"));
            fs::write(config_file, config).unwrap();
        }

        Some((net, past))
    }

    async fn take_step(&mut self, kind: &str, line: &str, recorded: &Value) {
        if kind == "start" {
            return self.start(line).await;
        }
        if kind == "stop" {
            let mut process = self.processes.pop().unwrap();
            process.signal("TERM");
            return assert_eq!(process.ended().await, Some(0));
        }
        let wait = Wait::begin();
        loop {
            let now = self.answer(kind, line);
            let Some(difference) = difference(recorded, &now, "") else {
                return;
            };
            assert!(kind != "do", "{line}: {difference}\n{now}");
            wait.pause(&format!("{line}: {difference}\n{now}")).await;
        }
    }

    async fn start(&mut self, name: &str) {
        let mut command = if name == "haproxy" {
            let mut haproxy = self.host.command(&self.haproxy);
            haproxy
                .args(["-db", "-f", "haproxy.cfg"])
                .current_dir(self.desk.dir.path());
            haproxy
        } else {
            self.phalanx(&format!(
                "agent --config {name}/agent.toml --socket {name}.sock --ready-file {name}.ready"
            ))
        };
        let mut process = self.desk.logged(name, &mut command);
        let sign = self.desk.path(&format!(
            "{name}.{}",
            if name == "haproxy" { "sock" } else { "ready" }
        ));
        until(&format!("{name} serves"), || {
            assert!(!process.has_ended(), "{name} has ended");
            sign.exists()
        })
        .await;
        self.processes.push(process);
    }

    fn answer(&self, kind: &str, line: &str) -> Value {
        match kind {
            "file" => fs::read_to_string(self.desk.path(line))
                .unwrap_or_default()
                .into(),
            "haproxy" => self.servers(line).into(),
            "lists" => self.run(&format!("stats --socket {line}.sock"))["out"]["stats"]["identity"]
                ["revocation_lists"]
                .take(),
            _ if self.upgrade == Upgrade::None => self.run(line),
            _ if line.starts_with("crl publish") || line == "inspect new.pem" => {
                // The recorded answers lack the issuers' lists, which follow the root's.
                let mut answer = self.run(line);
                for field in ["/out/lists", "/out/items"] {
                    if let Some(Value::Array(lists)) = answer.pointer_mut(field) {
                        lists.retain(|list| !list["issuer"].to_string().contains("phalanx issuer"));
                    }
                }
                answer
            }
            _ if line.starts_with("backends") => {
                // Only the template has served that pool.
                let answer = self.run(line).to_string();
                serde_json::from_str(&answer.replace("no balancer has pool api", "")).unwrap()
            }
            _ => self.run(line),
        }
    }

    fn run(&self, line: &str) -> Value {
        let ran = outcome(&self.phalanx(&format!("{line} --json")).output().unwrap());
        let out = ran
            .out
            .replace(self.desk.dir.path().to_str().unwrap(), "@DIR");
        let out: Value =
            serde_json::from_str(&out).unwrap_or_else(|_| panic!("{line}: {out}{}", ran.err));
        json!({ "code": ran.code, "out": out })
    }

    fn phalanx(&self, line: &str) -> Command {
        let mut command = self.host.command(PHALANX);
        without_settings(&mut command)
            .args(line.split(' '))
            .current_dir(self.desk.dir.path());
        command
            .env("LD_PRELOAD", &self.faketime)
            .env("FAKETIME", format!("{:+}", 1 - self.age));
        command
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .env("NO_FAKE_STAT", "1")
            .env("USER", "ops");
        command
    }

    /// The name, administrative state, weight and port of each server.
    fn servers(&self, command: &str) -> Vec<String> {
        let mut stream = UnixStream::connect(self.desk.path("haproxy.sock")).unwrap();
        writeln!(stream, "{command}").unwrap();
        let reply = io::read_to_string(stream).unwrap();
        let rows = reply
            .trim()
            .lines()
            .skip(2)
            .map(|row| row.split(' ').collect::<Vec<_>>());
        rows.map(|row| [row[3], row[6], row[7], row[18]].join(" "))
            .collect()
    }
}

/// Writes a recorded file. A key is recorded as its private scalar, which is a small number, and
/// its public point.
fn unpack(desk: &Desk, name: &str, file: &Value) {
    let contents = if let Some(scalar) = file["key"].as_u64() {
        let key = from_hex(&format!(
            "{KEY_HEAD}{scalar:064x}{KEY_MIDDLE}{}",
            file["point"].as_str().unwrap()
        ));
        rcgen::KeyPair::try_from(key)
            .unwrap()
            .serialize_pem()
            .into_bytes()
    } else if let Some(hex) = file["hex"].as_str() {
        from_hex(hex)
    } else {
        file["text"].as_str().unwrap().into()
    };
    let path = desk.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, contents).unwrap();
    let mode = u32::try_from(file["mode"].as_u64().unwrap()).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
        .collect()
}

/// Names the first recorded value that an answer lacks. `{"@like": …}` asks only for a type, and
/// for none if it has `null`.
fn difference(recorded: &Value, now: &Value, path: &str) -> Option<String> {
    let is_same = match (recorded, now) {
        (Value::Object(fields), _) if fields.contains_key("@like") => {
            let like = &fields["@like"];
            like.is_null() || std::mem::discriminant(like) == std::mem::discriminant(now)
        }
        (Value::Object(fields), Value::Object(now)) => {
            return fields
                .iter()
                .find_map(|(name, recorded)| match now.get(name) {
                    Some(now) => difference(recorded, now, &format!("{path}/{name}")),
                    None => Some(format!("{path}/{name} is missing")),
                });
        }
        (Value::Array(items), Value::Array(now)) if items.len() == now.len() => {
            let mut pairs = items.iter().zip(now).enumerate();
            return pairs.find_map(|(at, (recorded, now))| {
                difference(recorded, now, &format!("{path}/{at}"))
            });
        }
        _ => recorded == now,
    };
    (!is_same).then(|| format!("{path} is {now}, not {recorded}"))
}
