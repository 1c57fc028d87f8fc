//! Hosts as network namespaces, and their links. Removing the namespaces removes everything.

use std::{
    ffi::OsStr,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use crate::support::skip::{require, skip};

/// The prefix of namespace names, followed by the process id.
const NAME: &str = "phalanx-test-";

/// Prints past the test harness, which captures the output of passing tests.
pub(crate) fn tell(what: &str) {
    let _ = writeln!(std::io::stderr(), "netns: {what}");
}

/// A host: a namespace with a network stack of its own.
#[derive(Clone)]
pub(crate) struct Host {
    name: String,
    /// The file that its programs see as `/etc/hosts`.
    names: Option<PathBuf>,
}

impl Host {
    fn new(name: String) -> Self {
        Self { name, names: None }
    }

    /// This host with another hosts file.
    pub(crate) fn with_names(&self, names: &Path) -> Self {
        Self {
            names: Some(names.into()),
            ..self.clone()
        }
    }

    /// A command that runs `program` on this host.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name]);
        if let Some(names) = &self.names {
            // Nobody else sees this: `ip` runs each program with mounts of its own.
            command
                .args(["sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""])
                .arg(names);
        }
        command.arg(program);
        command
    }

    /// Runs commands of `ip`, one a line.
    pub(crate) fn ip(&self, commands: &str) {
        feed(
            Command::new("ip").args(["-n", &self.name, "-batch", "-"]),
            commands,
        );
    }

    /// Gives the rules of its `nft`.
    pub(crate) fn nft(&self, rules: &str) {
        feed(self.command("nft").args(["-f", "-"]), rules);
    }

    /// Sets variables of its kernel, by their paths below `/proc/sys/net/ipv4`.
    pub(crate) fn set(&self, variables: &[(&str, u8)]) {
        let lines = variables
            .iter()
            .map(|(name, value)| format!("echo {value} > /proc/sys/net/ipv4/{name}\n"));
        feed(self.command("sh").arg("-e"), &lines.collect::<String>());
    }
}

/// The hosts of a test.
pub(crate) struct Net {
    name: String,
    hosts: Vec<Host>,
}

impl Net {
    /// `None`, and said why, if this machine has not what it takes.
    pub(crate) fn new(tools: &[&str]) -> Option<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        if !tools.iter().all(|tool| require(tool, "-V")) {
            return None;
        }
        remove_leftovers();
        let name = format!(
            "{NAME}{}-{}",
            std::process::id(),
            NEXT.fetch_add(1, Relaxed)
        );
        let mut net = Self {
            name,
            hosts: Vec::new(),
        };
        let probe = format!("{}-probe", net.name);
        let made = run(Command::new("ip").args(["netns", "add", &probe]))
            .expect("ip was there a moment ago");
        if !made.status.success() {
            let fault = String::from_utf8_lossy(&made.stderr).trim().to_owned();
            skip(&format!("network namespaces need root: {fault}"));
            return None;
        }
        net.hosts.push(Host::new(probe));
        Some(net)
    }

    /// One more host, without any cable.
    pub(crate) fn host(&mut self, name: &str) -> Host {
        let host = Host::new(format!("{}-{name}", self.name));
        feed(
            Command::new("ip").args(["-batch", "-"]),
            &format!("netns add {}", host.name),
        );
        self.hosts.push(host.clone());
        host.ip("link set lo up");
        host
    }

    /// A host that passes packets on between those plugged into it.
    pub(crate) fn router(&mut self, name: &str) -> Host {
        let router = self.host(name);
        router.set(&[
            ("ip_forward", 1),
            ("conf/all/rp_filter", 0),
            ("conf/default/rp_filter", 0),
        ]);
        router
    }

    /// One more host, with the address `lan.number` and a cable to the router's switch of that
    /// network, which is made if there is none. A network is the first three numbers of its
    /// addresses.
    pub(crate) fn plug(&mut self, router: &Host, (lan, number): (&str, u8), name: &str) -> Host {
        let host = self.host(name);
        let switch = format!("lan{}", lan.rsplit('.').next().unwrap_or_default());
        if !router
            .command("test")
            .args(["-e", &format!("/sys/class/net/{switch}")])
            .status()
            .unwrap()
            .success()
        {
            router.ip(&format!(
                "link add {switch} type bridge\naddress add {lan}.254/24 dev {switch}\nlink set {switch} up"
            ));
        }
        let port = format!("{switch}-{number}");
        router.ip(&format!(
            "link add {port} type veth peer name eth0 netns {}\nlink set {port} master {switch} up",
            host.name
        ));
        host.ip(&format!(
            "address add {lan}.{number}/24 dev eth0\nlink set eth0 up\nroute add default via {lan}.254"
        ));
        host
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for host in &self.hosts {
            let _ = run(Command::new("ip").args(["netns", "delete", &host.name]));
        }
    }
}

/// Removes the hosts of runs that were killed before they could do so.
fn remove_leftovers() {
    let Some(list) = run(Command::new("ip").args(["netns", "list"])) else {
        return;
    };
    for name in String::from_utf8_lossy(&list.stdout)
        .lines()
        .filter_map(|line| line.split(' ').next())
    {
        let process = name
            .strip_prefix(NAME)
            .and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            // Their processes ended with their input. Another run may be at the same.
            let _ = run(Command::new("ip").args(["netns", "delete", name]));
        }
    }
}

/// `None` if there is no such program.
fn run(command: &mut Command) -> Option<Output> {
    command.stdin(Stdio::null()).output().ok()
}

/// Runs a program that must succeed, on that input.
fn feed(command: &mut Command, input: &str) {
    let command = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    let fault = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {fault}\n{input}");
}
