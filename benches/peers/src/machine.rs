//! What the machine tells and can be told: networks of their own with counters, processor time and
//! memory of processes, signals, and what it is. Linux only.

use std::{
    fs,
    process::{Child, Command, Stdio},
    time::Duration,
};

use nix::time::ClockId;
use rustix::process::{Pid, Signal, kill_process};

use crate::Failure;

/// A command that runs in a network and among processes of its own, and takes all of them with it
/// when it ends.
const ISOLATED: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
/// The same for those who are not root, where that is allowed.
const ISOLATED_AS_USER: [&str; 2] = ["--user", "--map-root-user"];

/// The prefix that runs a command in namespaces of its own; `None` where the system does not allow
/// that.
pub fn isolation() -> Option<Vec<&'static str>> {
    let as_root = [&["unshare"], &ISOLATED[..]].concat();
    let as_user = [&["unshare"], &ISOLATED_AS_USER[..], &ISOLATED].concat();
    let is_allowed = |words: &Vec<&str>| {
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .arg("true")
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    [as_root, as_user].into_iter().find(is_allowed)
}

/// Opens this process's own network. What is counted there is what an Ethernet would carry: packets
/// of 1,500 bytes at most. Where time is what counts, larger ones may be handed over whole, as
/// network cards take them.
pub fn open_network(counted: bool) -> Result<(), Failure> {
    run("ip", &["link", "set", "lo", "up", "mtu", "1500"])?;
    if counted {
        run(
            "ip",
            &[
                "link",
                "set",
                "lo",
                "gso_max_segs",
                "1",
                "gso_max_size",
                "1500",
            ],
        )?;
    }
    Ok(())
}

/// Drops every packet from now on, without a word to whoever sends it.
pub fn cut_network() -> Result<(), Failure> {
    run(
        "tc",
        &["qdisc", "add", "dev", "lo", "root", "pfifo", "limit", "0"],
    )
}

pub fn mend_network() -> Result<(), Failure> {
    run("tc", &["qdisc", "del", "dev", "lo", "root"])
}

fn run(command: &str, words: &[&str]) -> Result<(), Failure> {
    let status = Command::new(command)
        .args(words)
        .status()
        .map_err(|error| format!("{command}: {error}"))?;
    if status.success() {
        Ok(())
    } else {
        Err(format!("{command} {}: {status}", words.join(" ")).into())
    }
}

/// What the network has carried.
#[derive(Clone, Copy, Debug)]
pub struct Carried {
    pub bytes: f64,
    pub packets: f64,
}

impl Carried {
    pub fn now() -> Result<Self, Failure> {
        let counters = fs::read_to_string("/proc/net/dev")?;
        let line = counters
            .lines()
            .find_map(|line| line.trim().strip_prefix("lo:"))
            .ok_or("no loopback")?;
        let mut numbers = line.split_whitespace().map(str::parse);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(bytes)), Some(Ok(packets))) => Ok(Self { bytes, packets }),
            _ => Err(format!("loopback counts {line:?}").into()),
        }
    }

    pub fn since(self, before: Self) -> Self {
        Self {
            bytes: self.bytes - before.bytes,
            packets: self.packets - before.packets,
        }
    }
}

/// The processor time that a process has used.
pub fn processor_time(process: u32) -> Result<Duration, Failure> {
    let clock = ClockId::pid_cpu_clock_id(nix::unistd::Pid::from_raw(process.try_into()?))?;
    Ok(clock.now()?.into())
}

/// The use that some processes have made of the processors.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub time: Duration,
    /// The times that a thread has slept. Threads that have ended do not count.
    pub wakeups: u64,
}

impl Usage {
    pub fn of(processes: &[u32]) -> Result<Self, Failure> {
        let mut usage = Self::default();
        for process in processes {
            usage.time += processor_time(*process)?;
            for thread in fs::read_dir(format!("/proc/{process}/task"))? {
                let Ok(status) = fs::read_to_string(thread?.path().join("status")) else {
                    continue;
                };
                let count = status
                    .lines()
                    .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
                usage.wakeups += count
                    .ok_or("the kernel counts no context switches")?
                    .trim()
                    .parse::<u64>()?;
            }
        }
        Ok(usage)
    }

    pub fn since(self, before: Self) -> Self {
        Self {
            time: self.time.saturating_sub(before.time),
            wakeups: self.wakeups.saturating_sub(before.wakeups),
        }
    }
}

/// What a process has in memory, of what it shares its share, in MiB.
pub fn memory(process: u32) -> Result<f64, Failure> {
    kilobytes(&format!("/proc/{process}/smaps_rollup"), "Pss:")
}

/// What this process has resident now, and has had at most, in MiB.
pub fn resident() -> Result<(f64, f64), Failure> {
    let status = "/proc/self/status";
    Ok((kilobytes(status, "VmRSS:")?, kilobytes(status, "VmHWM:")?))
}

fn kilobytes(path: &str, name: &str) -> Result<f64, Failure> {
    let text = fs::read_to_string(path)?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .ok_or(format!("no {name} in {path}"))?;
    Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? / 1_024.0)
}

pub fn signal(process: u32, signal: Signal) -> Result<(), Failure> {
    let process = i32::try_from(process)
        .ok()
        .and_then(Pid::from_raw)
        .ok_or("no process")?;
    Ok(kill_process(process, signal)?)
}

/// Twice as many busy loops as there are processors, until this is dropped.
pub struct Overload(Vec<Child>);

impl Overload {
    pub fn start() -> Result<Self, Failure> {
        let loops = 2 * std::thread::available_parallelism()?.get();
        let one = |_| {
            Command::new("sh")
                .args(["-c", "while :; do :; done"])
                .spawn()
        };
        Ok(Self((0..loops).map(one).collect::<Result<_, _>>()?))
    }
}

impl Drop for Overload {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The machine in one line.
pub fn described() -> String {
    let line = |path: &str, name: &str| {
        let text = fs::read_to_string(path).unwrap_or_default();
        let found = text
            .lines()
            .find_map(|line| line.strip_prefix(name).map(str::to_owned));
        found
            .unwrap_or_default()
            .trim_start_matches([' ', '\t', ':', '='])
            .trim_matches('"')
            .to_owned()
    };
    let processors = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let memory = line("/proc/meminfo", "MemTotal")
        .trim_end_matches(" kB")
        .parse()
        .unwrap_or(0.0)
        / 1_048_576.0;
    format!(
        "{processors} × {}, {memory:.0} GiB, Linux {}, {}",
        line("/proc/cpuinfo", "model name"),
        said("uname", &["-r"]).split('-').next().unwrap_or_default(),
        line("/etc/os-release", "PRETTY_NAME"),
    )
}

/// The first line that a command says, or nothing.
pub fn said(command: &str, words: &[&str]) -> String {
    let output = Command::new(command)
        .args(words)
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    String::from_utf8_lossy(&output)
        .lines()
        .next()
        .unwrap_or_default()
        .trim()
        .into()
}
