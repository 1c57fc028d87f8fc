//! The soak's hosts, switches and disks. They live in a private network and mount namespace, so the
//! kernel removes them when the last process ends, even if the soak is killed.

use std::{
    env,
    io::{BufRead as _, BufReader},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Command, Stdio},
};

use crate::Result;

pub(crate) const HOSTS: usize = 16;
/// A directory in memory that exists only inside the sandbox.
pub(crate) const FILES: &str = "/run/phalanx-soak";
/// An ext4 file system on a loop device, which can be stalled.
pub(crate) const SLOW_DISK: &str = "/run/phalanx-soak/disk";
/// The variable that is set inside the sandbox.
const INSIDE: &str = "SOAK_IN_SANDBOX";
const NEEDS: &str = "run it on Linux as root (in a container: --privileged), with iproute2, util-linux and e2fsprogs";

/// Executes this program again in new namespaces. There it builds the hosts, and returns.
pub(crate) fn enter() -> Result {
    if env::var_os(INSIDE).is_some() && Path::new(FILES).exists() {
        return build()
            .map_err(|error| format!("cannot set up hosts and disk: {error}; {NEEDS}").into());
    }
    shell("unshare --net --mount true")
        .map_err(|error| format!("cannot create namespaces: {error}; {NEEDS}"))?;
    // A private `/run` also keeps the names of `ip netns` private.
    let script = format!(
        "mount -n -t tmpfs -o mode=755 soak /run && mkdir {FILES} || exit 2; exec \"$0\" \"$@\""
    );
    let error = Command::new("unshare")
        .args(["--net", "--mount", "sh", "-c", &script])
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(INSIDE, "1")
        .env("PATH", format!("{}:/usr/sbin:/sbin", env::var("PATH")?))
        .exec();
    Err(error.into())
}

fn build() -> Result {
    // With a copy, a build during the run does not change what restarted nodes execute.
    std::fs::copy(env::current_exe()?, format!("{FILES}/soak"))?;
    shell(&format!(
        "truncate -s 64M {SLOW_DISK}.img
         mkfs.ext4 -q {SLOW_DISK}.img
         mkdir {SLOW_DISK}
         mount -o loop {SLOW_DISK}.img {SLOW_DISK}
         ip link add name lan up type bridge
         ip link add name island up type bridge"
    ))?;
    (0..HOSTS).try_for_each(|host| {
        shell(&format!(
            "ip netns add host{host}
             ip link add port{host} type veth peer name eth0 netns host{host}
             ip link set port{host} master lan up
             ip -n host{host} address add {}/24 dev eth0
             ip -n host{host} link set eth0 up
             ip -n host{host} link set lo up",
            address(host)
        ))
    })
}

pub(crate) fn address(host: usize) -> String {
    format!("10.9.0.{}", host + 1)
}

/// A command that runs this program on a host.
pub(crate) fn command(host: usize) -> Command {
    let mut command = Command::new("ip");
    command.args([
        "netns",
        "exec",
        &format!("host{host}"),
        &format!("{FILES}/soak"),
    ]);
    command
}

/// Moves hosts to a switch of their own.
pub(crate) fn cut(hosts: &[usize]) -> Result<FaultGuard> {
    let plug = |switch| {
        let lines: Vec<_> = hosts
            .iter()
            .map(|host| format!("link set port{host} master {switch}"))
            .collect();
        format!("echo '{}' | ip -batch -", lines.join("\n"))
    };
    FaultGuard::new(&plug("island"), &plug("lan"))
}

pub(crate) fn pause(process: u32) -> Result<FaultGuard> {
    FaultGuard::new(
        &format!("kill -STOP {process}"),
        &format!("kill -CONT {process}"),
    )
}

/// Blocks every write to the slow disk, in the kernel.
pub(crate) fn stall_disk() -> Result<FaultGuard> {
    FaultGuard::new(
        &format!("fsfreeze --freeze {SLOW_DISK}"),
        &format!("fsfreeze --unfreeze {SLOW_DISK}"),
    )
}

/// A fault that lasts until it is dropped. A shell undoes it when its input closes, so a soak that
/// is killed leaves no paused process and no frozen disk.
pub(crate) struct FaultGuard(Child);

impl FaultGuard {
    fn new(begin: &str, undo: &str) -> Result<Self> {
        let script = format!("trap '' HUP INT TERM PIPE; {begin} || exit; echo; read -r _; {undo}");
        let mut command = Command::new("sh");
        command
            .args(["-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0);
        let mut guard = Self(command.spawn()?);
        let output = guard.0.stdout.take().expect("it is piped");
        BufReader::new(output)
            .lines()
            .next()
            .ok_or(format!("`{begin}` failed"))??;
        Ok(guard)
    }
}

impl Drop for FaultGuard {
    fn drop(&mut self) {
        let _ = self.0.wait(); // closes its input first
    }
}

fn shell(script: &str) -> Result {
    let output = Command::new("sh").args(["-ec", script]).output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().into())
    }
}
