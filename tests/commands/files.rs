//! Tests of files that editors and shells have altered: each is read or refused with its cause, and
//! no message has a key.

use std::{
    collections::HashSet,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use phalanx::{Cluster, Config, Diagnosis, certs::Authority};
use serde_json::json;
use tempfile::TempDir;

use crate::support::{
    agents::Desk,
    nodes::{id, started},
    process::outcome,
    wait::{LIMIT, until},
};

/// Two authorities of one cluster, one node of each, and their files as they should be: `ca.pem`,
/// `new.pem`, `lb-1.pem`, `lb-1.key`, and for `lb-2` the same, of the first authority or the
/// second.
struct Files {
    dir: TempDir,
    authority: Authority,
    other: Authority,
}

impl Files {
    fn new() -> Self {
        let [authority, other] = ["edge", "edge"].map(|name| Authority::generate(name).unwrap());
        let files = Self {
            dir: tempfile::tempdir().unwrap(),
            authority,
            other,
        };
        files.write("ca.pem", files.authority.ca_pem());
        files.write("new.pem", files.other.ca_pem());
        for (authority, node, name) in [
            (&files.authority, "lb-1", "lb-1"),
            (&files.authority, "lb-2", "lb-2"),
            (&files.other, "lb-2", "lb-2-new"),
        ] {
            let paths = authority
                .issue(&id(node))
                .unwrap()
                .write_to(files.path("issued"))
                .unwrap();
            files.write(&format!("{name}.pem"), fs::read(paths.cert).unwrap());
            files.write(&format!("{name}.key"), fs::read(paths.key).unwrap());
        }
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.path(name), bytes).unwrap();
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// A node's settings: its files, of which some are other ones, and more lines.
    fn configure(&self, node: &str, other: &[(&str, &str)], more: &str) -> PathBuf {
        let file = |key: &str, name: String| {
            let other = other.iter().find(|(changed, _)| *changed == key);
            format!(
                "tls.{key} = \"{}\"\n",
                other.map_or(name, |(_, name)| (*name).into())
            )
        };
        let [ca, cert, key] = [
            ("ca", "ca.pem".into()),
            ("cert", format!("{node}.pem")),
            ("key", format!("{node}.key")),
        ]
        .map(|(key, name)| file(key, name));
        let text = format!(
            "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nbind-port = 0\n{ca}{cert}{key}{more}\n"
        );
        let path = self.path(&format!("{node}.toml"));
        fs::write(&path, text).unwrap();
        path
    }
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect()
}

fn indented(text: &str) -> String {
    text.lines()
        .map(|line| format!("    {line}\n"))
        .collect::<Vec<_>>()
        .concat()
}

async fn node(config: &Path) -> Cluster {
    started(Config::load(config).unwrap()).await
}

/// Whether the second node is let in by the first.
async fn are_together(first: &Path, second: &Path) -> bool {
    let (first, second) = (node(first).await, node(second).await);
    let answered = second
        .join(&[first.local_node().address.to_string()])
        .await
        .unwrap();
    if answered == 1 {
        until("each sees the other", || {
            first.cluster_size() == 2 && second.cluster_size() == 2
        })
        .await;
    }
    let is_alone = first.cluster_size() == 1;
    let (one, two) = tokio::join!(first.stop(), second.stop());
    one.and(two).unwrap();
    assert_eq!(answered == 0, is_alone);
    !is_alone
}

#[tokio::test]
async fn no_certificate_of_an_authority_is_passed_over() {
    let files = Files::new();
    let (old, new) = (files.read("ca.pem"), files.read("new.pem"));
    let second = files.configure("lb-2-new", &[("ca", "new-and-old.pem")], "");
    files.write("new-and-old.pem", format!("{new}{old}"));
    for (how, text) in [
        ("as it should be", format!("{old}{new}").into_bytes()),
        ("joined", format!("{}{new}", old.trim_end()).into_bytes()),
        (
            "a second byte order mark",
            format!("{old}\u{feff}{new}").into_bytes(),
        ),
        ("indented", format!("{old}{}", indented(&new)).into_bytes()),
        ("UTF-16 appended", [old.as_bytes(), &utf16(&new)].concat()),
    ] {
        files.write("both.pem", text);
        let first = files.configure("lb-1", &[("ca", "both.pem")], "");
        assert!(are_together(&first, &second).await, "{how}");
    }
}

#[tokio::test]
async fn a_revoked_node_stays_out_however_the_lists_were_joined() {
    let files = Files::new();
    files.authority.revoke_node(&id("lb-2")).unwrap();
    let lists = [&files.other, &files.authority]
        .map(|authority| String::from_utf8(authority.crl_pem()).unwrap());
    files.write("both.pem", files.read("ca.pem") + &files.read("new.pem"));
    let second = files.configure("lb-2", &[], "");
    for (how, text) in [
        ("as it should be", lists.concat()),
        ("joined", lists[0].trim_end().to_owned() + &lists[1]),
    ] {
        files.write("crl.pem", text);
        let first = files.configure("lb-1", &[("ca", "both.pem")], "tls.crl = \"crl.pem\"");
        assert!(!are_together(&first, &second).await, "{how}");
    }
}

/// Diagnoses a file, without the warning that CI's own variable is not a setting.
fn diagnose(path: &Path) -> Diagnosis {
    let mut found = Diagnosis::of_file(path);
    found
        .warnings
        .retain(|warning| !warning.starts_with(crate::support::skip::REQUIRE_ALL));
    found
}

#[tokio::test]
async fn seeds_are_found_in_a_file_with_a_byte_order_mark_and_beside_a_line_that_is_none() {
    let files = Files::new();
    let first = node(&files.configure("lb-1", &[], "")).await;
    let address = first.local_node().address;
    for text in [
        format!("\u{feff}{address}\n"),
        format!("127.0.0.1:1796l\n{address}\n"),
    ] {
        files.write("seeds.txt", text);
        let second = node(&files.configure("lb-2", &[], "seeds-file = \"seeds.txt\"")).await;
        until("the second finds the first", || second.cluster_size() == 2).await;
        second.stop().await.unwrap();
        until("it has left", || first.cluster_size() == 1).await;
    }
    let warnings = diagnose(&files.path("lb-2.toml")).warnings;
    assert!(
        warnings.len() == 1 && warnings[0].contains("seeds.txt line 1: it is not an address"),
        "{warnings:?}"
    );
}

#[test]
fn a_request_of_keytool_is_signed() {
    let files = Files::new();
    let request = phalanx::certs::SigningRequest::generate(&id("lb-3"))
        .unwrap()
        .csr_pem();
    let request = String::from_utf8(request)
        .unwrap()
        .replace("CERTIFICATE REQUEST", "NEW CERTIFICATE REQUEST");
    assert_eq!(
        files
            .authority
            .sign_csr(request.as_bytes(), &id("lb-3"))
            .unwrap()
            .node_id(),
        Some(&id("lb-3"))
    );
}

/// The expected outcome for a configuration, with part of its message.
enum Right {
    Starts,
    Warned(&'static str),
    Refused(&'static str),
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn each_file_is_taken_as_it_was_meant_or_its_fault_is_named() {
    use Right::{Refused, Starts, Warned};

    let files = Files::new();
    let (cert, key) = (files.read("lb-1.pem"), files.read("lb-1.key"));
    files.write("spaces.key", key.trim_end().replace('\n', " "));
    files.write("backslash-n.key", key.replace('\n', "\\n"));
    files.write("bom.pem", format!("\u{feff}{cert}"));
    files.write("utf16.pem", utf16(&cert));
    files.write("indented.pem", indented(&cert));
    files.write("reversed.pem", files.read("ca.pem") + &cert);
    files.write(
        "lb-1.p12",
        b"\x30\x82\x05\x46\x02\x01\x03\x30\x82\x05\x0c\x06\x09",
    );
    files.write(
        "with-list.pem",
        files.read("ca.pem") + str::from_utf8(&files.authority.crl_pem()).unwrap(),
    );
    let good = |more: &str| fs::read_to_string(files.configure("lb-1", &[], more)).unwrap();
    let with =
        |other: &[(&str, &str)]| fs::read_to_string(files.configure("lb-1", other, "")).unwrap();
    for (text, right) in [
        (good(""), Starts),
        (with(&[("key", "spaces.key")]), Starts),
        (with(&[("key", "backslash-n.key")]), Starts),
        (
            good("").replace("\"lb-1.key\"", &format!("'''\n{key}'''")),
            Refused("it is a private key, not the path of one"),
        ),
        (key.clone(), Refused("name a TOML file")),
        (with(&[("cert", "bom.pem")]), Starts),
        (with(&[("cert", "utf16.pem")]), Starts),
        (with(&[("cert", "indented.pem")]), Starts),
        (
            with(&[("ca", "with-list.pem")]),
            Warned("a revocation list in line"),
        ),
        (
            good("[tls]\ncrl = \"revoked.pem\"\ncrl-required = true"),
            Warned("[tls] is outside [cluster]"),
        ),
        (
            format!("zone = \"fra\"\n{}", good("")),
            Warned("zone: not read above [cluster]"),
        ),
        (
            good("[cluster.tags]\nrack = \"r1\"\n\nzone = \"fra\""),
            Warned("is a tag, not the setting"),
        ),
        (
            good("sign-types = [\"circuit_breaker\"]"),
            Warned("did you mean circuit-breaker?"),
        ),
        (good("zone = \"eu-west-1a \""), Starts),
        (
            good("seeds = [\"https://127.0.0.1:7946\"]"),
            Refused("it is a URL; write it as 127.0.0.1:7946"),
        ),
        (
            good("seeds = [\"127.0.0.1:7946, 127.0.0.1:7947\"]"),
            Refused("it is more than one address"),
        ),
        (good("zone = fra"), Refused("as in zone = \"fra\"")),
        (good("port = 7946"), Refused("did you mean bind-port?")),
        (
            good("").replace("tls.ca", "ca"),
            Refused("did you mean tls.ca?"),
        ),
        (
            with(&[("cert", "reversed.pem")]),
            Refused("an authority's certificate comes first in it"),
        ),
        (
            with(&[("cert", "lb-1.p12")]),
            Refused("PKCS#12 with `openssl pkcs12"),
        ),
        (
            "cluster:\n  enabled: true\n  seeds:\n    - 127.0.0.1:7946\n".into(),
            Refused("name a TOML file"),
        ),
        (
            "{ \"cluster\": { \"enabled\": true } }".into(),
            Refused("name a TOML file"),
        ),
    ] {
        let path = files.path("tried.toml");
        fs::write(&path, &text).unwrap();
        let found = diagnose(&path);
        let (faults, warnings) = (
            found
                .faults
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            found.warnings,
        );
        let is_right = match right {
            Starts => faults.is_empty() && warnings.is_empty(),
            Warned(says) => faults.is_empty() && warnings.len() == 1 && warnings[0].contains(says),
            Refused(says) => faults.len() == 1 && faults[0].contains(says),
        };
        assert!(is_right, "{text}\n{faults:#?}\n{warnings:#?}");
        // A program that loads the file gets the same message.
        let config = Config::load(&path).and_then(|config| Cluster::new(config).map(drop));
        let told = config
            .err()
            .map_or_else(String::new, |error| error.to_string());
        assert!(
            faults.iter().all(|fault| told.contains(fault)) && told.is_empty() == faults.is_empty(),
            "{told}\n{faults:?}"
        );
    }
}

#[test]
fn a_variable_of_another_program_keeps_no_node_from_starting() {
    let (files, desk) = (Files::new(), Desk::new());
    let config = files.configure("lb-1", &[], "");
    let mut doctor = desk.command(&["doctor", "--config", config.to_str().unwrap()]);
    doctor.envs([
        ("PHALANX_VERSION", "1.2.3"),
        ("PHALANX_SERVICE_HOST", "10.96.0.7"),
        ("PHALANX_PORT", "udp://10.96.0.7:7946"),
        ("PHALANX_PORT_7946_UDP", "udp://10.96.0.7:7946"),
    ]);
    let told = outcome(&doctor.output().unwrap());
    assert_eq!(told.code, Some(0), "{}", told.out);
    for name in [
        "PHALANX_VERSION",
        "PHALANX_SERVICE_HOST",
        "PHALANX_PORT, ",
        "PHALANX_PORT_7946_UDP",
    ] {
        assert!(told.out.contains(name), "{name}: {}", told.out);
    }
}

/// Keys in forms that people paste, some of them broken: a name, the text, and the base64 of what
/// is secret in it.
fn keys() -> Vec<(&'static str, String, String)> {
    let mut random = fastrand::Rng::with_seed(7);
    let mut made = |head: &[u8], len: usize| {
        let secret = std::iter::repeat_with(|| random.u8(..)).take(len - head.len());
        base64(&head.iter().copied().chain(secret).collect::<Vec<_>>())
    };
    let pkcs8 = made(
        &[
            0x30, 0x81, 0x87, 2, 1, 0, 0x30, 0x13, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1,
        ],
        138,
    );
    let sec1 = made(&[0x30, 0x77, 2, 1, 1, 4, 0x20], 121);
    let rsa = made(&[0x30, 0x82, 4, 0xa4, 2, 1, 0, 2, 0x82, 1, 1, 0], 1_191);
    let locked = made(
        &[
            0x30, 0x81, 0xec, 0x30, 0x57, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 5, 0x0d,
            0x30,
        ],
        240,
    );
    let ssh = made(b"openssh-key-v1\0\0\0\0\x04none", 399);
    let pem = |label: &str, base64: &str| {
        let lines: Vec<_> = base64
            .as_bytes()
            .chunks(64)
            .map(|line| str::from_utf8(line).unwrap())
            .collect();
        format!(
            "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
            lines.join("\n")
        )
    };
    let whole = pem("PRIVATE KEY", &pkcs8);
    let cut = whole.len() / 2;
    let old = "RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,5F0C\n\n";
    vec![
        ("PKCS#8", whole.clone(), pkcs8.clone()),
        ("SEC1", pem("EC PRIVATE KEY", &sec1), sec1),
        ("RSA", pem("RSA PRIVATE KEY", &rsa), rsa.clone()),
        ("encrypted", pem("ENCRYPTED PRIVATE KEY", &locked), locked),
        (
            "encrypted as before",
            pem("RSA PRIVATE KEY", &rsa).replacen("RSA PRIVATE KEY-----\n", old, 1),
            rsa,
        ),
        ("of OpenSSH", pem("OPENSSH PRIVATE KEY", &ssh), ssh),
        (
            "on one line",
            whole.trim_end().replace('\n', " "),
            pkcs8.clone(),
        ),
        (
            "line ends written out",
            whole.replace('\n', "\\n"),
            pkcs8.clone(),
        ),
        ("base64 alone", pkcs8.clone(), pkcs8.clone()),
        (
            "base64 alone, in lines",
            whole
                .lines()
                .filter(|line| !line.starts_with('-'))
                .collect::<Vec<_>>()
                .join("\n"),
            pkcs8.clone(),
        ),
        (
            "as Kubernetes shows it",
            base64(whole.as_bytes()),
            base64(whole.as_bytes()),
        ),
        ("the first half", whole[..cut].into(), pkcs8.clone()),
        ("the second half", whole[cut..].into(), pkcs8.clone()),
        ("with a wrong character", whole.replacen('A', "*", 3), pkcs8),
    ]
}

fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits = bytes.as_chunks::<3>().0.iter().flat_map(|group| {
        let bits = group
            .iter()
            .fold(0, |bits, byte| bits << 8 | usize::from(*byte));
        [18, 12, 6, 0].map(|shift| char::from(ALPHABET[bits >> shift & 63]))
    });
    digits.collect()
}

/// Refuses a text in which ten characters in a row are of the secret, or that shows PEM.
#[track_caller]
fn assert_silent(text: &str, secret: &str, what: &str) {
    let parts: HashSet<&[u8]> = secret.as_bytes().windows(10).collect();
    let shown = text.as_bytes().windows(10).any(|part| parts.contains(part));
    assert!(
        !shown && !text.contains("-----BEGIN "),
        "{what} shows a key:\n{text}"
    );
}

/// Settings whose value is a pasted key.
const PLACES: [&str; 14] = [
    "tls.key = '''KEY'''",
    "tls.cert = '''KEY'''",
    "tls.key = KEY",
    "tls.key = \"KEY\"",
    "seeds = ['''KEY''']",
    "seeds-file = '''KEY'''",
    "state-dir = '''KEY'''",
    "zone = '''KEY'''",
    "node-id = '''KEY'''",
    "tags = { note = '''KEY''' }",
    "sign-types = ['''KEY''']",
    "bind-address = '''KEY'''",
    "advertise-address = '''KEY'''",
    "'''KEY''' = 1",
];

mod slow {
    use super::*;

    #[test]
    fn no_error_holds_a_key_that_was_read_in_any_place() {
        let files = Files::new();
        let path = files.path("tried.toml");
        let told = || {
            let made = Config::load(&path).and_then(|config| {
                let shown = format!("{config:?}");
                Cluster::new(config).map(|_| shown)
            });
            let told = made.unwrap_or_else(|error| format!("{error}\n{error:?}"));
            format!("{told}\n{:?}", Diagnosis::of_file(&path))
        };
        for (name, text, secret) in keys() {
            fs::write(&path, &text).unwrap();
            assert_silent(&told(), &secret, &format!("{name} as configuration"));
            for place in PLACES {
                let of = place.split(' ').next().unwrap();
                let without = fs::read_to_string(files.configure("lb-1", &[], "")).unwrap();
                let without: String = without
                    .lines()
                    .filter(|line| !line.starts_with(of))
                    .map(|line| line.to_owned() + "\n")
                    .collect();
                fs::write(&path, without + &place.replace("KEY", &text)).unwrap();
                assert_silent(&told(), &secret, &format!("{name} in {place}"));
            }
            files.write("broken", &text);
            for key in ["ca", "cert", "key"] {
                fs::copy(files.configure("lb-1", &[(key, "broken")], ""), &path).unwrap();
                assert_silent(
                    &told(),
                    &secret,
                    &format!("{name} as the file of tls.{key}"),
                );
            }
            for more in ["tls.crl = \"broken\"", "seeds-file = \"broken\""] {
                fs::copy(files.configure("lb-1", &[], more), &path).unwrap();
                assert_silent(&told(), &secret, &format!("{name} as the file of {more}"));
            }
        }
    }

    #[tokio::test]
    async fn a_running_agent_reveals_no_key() {
        let desk = Desk::new();
        let view = if cfg!(feature = "ui") { "ui = 0" } else { "" };
        let settings = "bind-port = 0\ntls.watch-interval-ms = 100";
        desk.configure("lb-1", settings, view);
        let agent = desk.start_configured("lb-1").await;
        let mut events = agent.connect();
        events.say(format!("{}\n", json!({ "command": "watch" })).as_bytes());
        if cfg!(feature = "ui") {
            until("the page is served", || {
                desk.log("lb-1").contains("http://")
            })
            .await;
        }
        let page = cfg!(feature = "ui").then(|| {
            let log = desk.log("lb-1");
            let site = log
                .split("http://")
                .nth(1)
                .unwrap()
                .split('/')
                .next()
                .unwrap()
                .to_owned();
            let mut page = TcpStream::connect(&site).unwrap();
            page.set_read_timeout(Some(LIMIT)).unwrap();
            page.write_all(format!("GET /live HTTP/1.1\r\nHost: {site}\r\n\r\n").as_bytes())
                .unwrap();
            page
        });
        let key = desk.path("lb-1/key.pem");
        let (config, good) = (desk.path("lb-1.toml"), fs::read(&key).unwrap());
        let sound = fs::read_to_string(&config).unwrap();
        let (mut talk, reload, mut told) = (
            agent.connect(),
            json!({ "command": "reload" }),
            String::new(),
        );
        for (_, text, _) in keys() {
            fs::write(&key, &text).unwrap();
            told += &talk.ask(&reload).to_string();
            fs::write(&key, &good).unwrap();
            for place in PLACES {
                fs::write(
                    &config,
                    sound.replacen(
                        "[agent]",
                        &format!("{}\n[agent]", place.replace("KEY", &text)),
                        1,
                    ),
                )
                .unwrap();
                told += &talk.ask(&reload).to_string();
            }
            fs::write(&config, &sound).unwrap();
        }
        fs::write(&key, &keys()[0].1).unwrap();
        let failed = || desk.log("lb-1").matches("identity reload failed").count();
        until("the broken key was looked at by itself", || failed() > 0).await;
        for asked in ["info", "members", "stats"] {
            told += &desk.json(&agent, &[asked]).to_string();
        }
        desk.ok(&agent, &["leave"]);
        let mut rest = String::new();
        events.0.read_to_string(&mut rest).unwrap();
        assert!(rest.contains("identity-reload-failed"), "{rest}");
        let mut live = Vec::new();
        page.map(|mut page| page.read_to_end(&mut live));
        let all = [
            told,
            rest,
            String::from_utf8_lossy(&live).into_owned(),
            desk.log("lb-1"),
        ]
        .concat();
        for (name, _, secret) in keys() {
            assert_silent(&all, &secret, name);
        }
    }

    #[test]
    fn no_command_shows_a_key() {
        let (files, desk) = (Files::new(), Desk::new());
        let good = files.configure("lb-1", &[], "");
        let good = good.to_str().unwrap();
        for (name, text, secret) in keys() {
            let run = |arguments: &[&str], variables: &[&str]| {
                let mut command = desk.command(arguments);
                command.envs(variables.iter().map(|variable| (*variable, &text)));
                let told = outcome(&command.output().unwrap());
                assert_silent(
                    &(told.out + &told.err),
                    &secret,
                    &format!("{arguments:?} of {name}"),
                );
            };
            files.write("broken", &text);
            let broken = files.path("broken");
            let broken = broken.to_str().unwrap();
            run(&["inspect", broken], &[]);
            run(&["inspect", &text], &[]);
            run(&["doctor", "--json", "--config", broken], &[]);
            run(&["agent", "--config", broken], &[]);
            let settings = [
                "TLS_KEY",
                "TLS_CA",
                "SEEDS",
                "ZONE",
                "TAGS",
                "NODE_ID",
                "BIND_PORT",
                "SECRET",
            ];
            let variables = settings.map(|setting| format!("PHALANX_{setting}"));
            run(
                &["doctor", "--config", good],
                &variables.each_ref().map(String::as_str),
            );
            run(
                &["agent", "--config", good],
                &variables.each_ref().map(String::as_str),
            );
            let config = fs::read_to_string(good).unwrap();
            files.write(
                "agent.toml",
                format!("{config}[agent]\nsocket = '''{text}'''\nlog = '''{text}'''\nui = '''{text}'''\n"),
            );
            run(
                &[
                    "agent",
                    "--config",
                    files.path("agent.toml").to_str().unwrap(),
                ],
                &[],
            );
        }
    }
}

#[test]
fn doctor_refuses_a_number_that_is_too_large_for_the_agent() {
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0", "metrics = 9223372036854775808");

    let mut doctor = desk.command(&["doctor", "--config", "lb-1.toml"]);
    let told = outcome(&doctor.output().unwrap());

    assert_eq!(told.code, Some(1), "{}", told.out);
    assert!(told.out.contains("lb-1.toml line"), "{}", told.out);
}
