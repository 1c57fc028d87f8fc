//! Runs the manual's recipe for a roll, word for word, against a real `sshd`: as a job and at a
//! terminal.

use std::{
    fs,
    io::Write as _,
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

use crate::support::{
    agents::{Desk, PHALANX},
    balancers::{Program, host::Host},
    ports::reserved_port,
    process::{Process, outcome},
    skip::{find, require},
    wait::until,
};

const MANUAL: &str = include_str!("../../../../docs/rolling.md");
/// The remote command. It notes its release, and goes on while a file `hold` exists.
const DEPLOY: &str =
    "cd @DIR; echo $1 >>begun; while [ -e hold ]; do sleep 0.05; done; echo $1 >>deployed";

fn recipe() -> &'static str {
    let start = MANUAL.find("phalanx roll --pool web").unwrap();
    MANUAL[start..].split("\n```").next().unwrap()
}

fn write_script(desk: &Desk, name: &str, text: &str) {
    desk.write(
        name,
        format!(
            "#!/bin/sh\n{}\n",
            text.replace("@DIR", desk.dir.path().to_str().unwrap())
        ),
    );
    fs::set_permissions(desk.path(name), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Starts a server that accepts the test's key. `bin/ssh` is the real client with the server's port
/// and that key.
async fn start_sshd(desk: &Desk) -> Option<Process> {
    let (sshd, ssh) = (find("sshd")?, find("ssh")?);
    let (dir, address) = (desk.dir.path().display(), reserved_port());
    for key in ["host-key", "user-key"] {
        let made = desk
            .command_of("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", key])
            .status();
        assert!(made.unwrap().success());
    }
    fs::create_dir_all("/run/sshd").unwrap(); // its service would make the folder
    fs::create_dir(desk.path("bin")).unwrap();
    write_script(desk, "bin/deploy", DEPLOY);
    write_script(
        desk,
        "bin/ssh",
        &format!("exec {} -F @DIR/ssh_config \"$@\"", ssh.display()),
    );
    let port = address.port();
    desk.write(
        "known_hosts",
        format!("[127.0.0.1]:{port} {}", desk.read("host-key.pub")),
    );
    desk.write(
        "ssh_config",
        format!("Port {port}\nIdentityFile {dir}/user-key\nUserKnownHostsFile {dir}/known_hosts\n"),
    );
    let settings = format!(
        "ListenAddress {address}\nHostKey {dir}/host-key\nAuthorizedKeysFile {dir}/user-key.pub\nStrictModes no\n\
         PermitRootLogin yes\nPidFile none\nForceCommand PATH={dir}/bin:$PATH; $SSH_ORIGINAL_COMMAND\n"
    );
    desk.write("sshd_config", settings);
    let server = desk.logged(
        "sshd",
        &mut desk.command_of(sshd, &["-D", "-e", "-f", "sshd_config"]),
    );
    until("sshd listens", || TcpStream::connect(address).is_ok()).await;
    Some(server)
}

/// Runs a script with the test's `ssh` and `phalanx`, at a terminal or without one.
fn command(host: &Host, script: &str, has_terminal: bool) -> Command {
    host.desk.write("job", format!("exec {script}"));
    let mut command = if has_terminal {
        host.desk
            .command_of("script", &["-qec", "exec sh job", "/dev/null"])
    } else {
        host.desk.command_of("setsid", &["--wait", "sh", "job"])
    };
    let [ssh, phalanx] = [&host.desk.path("bin"), Path::new(PHALANX).parent().unwrap()]
        .map(|it| it.display().to_string());
    command.env(
        "PATH",
        format!("{ssh}:{phalanx}:{}", std::env::var("PATH").unwrap()),
    );
    command
        .env("PHALANX_SOCKET", &host.agent.as_ref().unwrap().socket)
        .env("TERM", "xterm");
    command
        .env_remove("SSH_AUTH_SOCK")
        .env_remove("DISPLAY")
        .env("no_proxy", "127.0.0.1")
        .stdin(Stdio::null());
    command
}

#[test]
fn the_example_of_the_help_is_the_manuals() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words(&Desk::new().run_line("roll --help").out).contains(&words(recipe())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_manuals_recipe_deploys_by_ssh_and_no_prompt_hangs_it() {
    if !require("script", "--version") || !require("curl", "--version") {
        return;
    }
    let Some(mut host) = Host::new(|desk, _| Program::nginx(desk)).await else {
        return;
    };
    let Some(_sshd) = start_sshd(&host.desk).await else {
        return;
    };
    host.start(2).await;
    host.settle().await;
    host.load.as_ref().unwrap().faults();
    let quick = format!("{} --steady 1", recipe());
    for has_terminal in [false, true] {
        let ran = outcome(&command(&host, &quick, has_terminal).output().unwrap());
        assert!(
            ran.code == Some(0) && ran.out.contains("rolled 2 of 2"),
            "{}{}",
            ran.out,
            ran.err
        );
    }
    assert_eq!(host.read("deployed"), "v2\n".repeat(4));
    assert_eq!(host.load.as_ref().unwrap().faults(), [""; 0]);

    host.write("hold", "");
    let mut terminal = command(&host, &quick, true);
    let mut rolling = Process::spawn(
        terminal
            .stdin(Stdio::piped())
            .stdout(fs::File::create(host.desk.path("screen")).unwrap()),
    );
    until("the remote command runs", || {
        host.read("begun").lines().count() == 5
    })
    .await;
    rolling
        .0
        .stdin
        .as_mut()
        .unwrap()
        .write_all(b"\x03")
        .unwrap();
    assert_eq!(rolling.ended().await, Some(5));
    assert!(
        host.read("screen")
            .contains("a remote command of --run may still be running for web-1")
    );
    fs::remove_file(host.desk.path("hold")).unwrap();
    until("the remote command has gone on", || {
        host.read("deployed").lines().count() == 5
    })
    .await;

    // Without `BatchMode`, ssh would ask for a password, and then whether to trust the host.
    let asking = format!("{} --wait 100", quick.replace("-o BatchMode=yes ", ""));
    for (file, error) in [
        ("user-key", "Permission denied"),
        ("known_hosts", "Host key verification failed"),
    ] {
        fs::remove_file(host.desk.path(file)).unwrap();
        let ran = outcome(&command(&host, &asking, true).output().unwrap());
        assert!(
            ran.code == Some(5) && ran.out.contains(error),
            "{}",
            ran.out
        );
        assert!(
            !ran.out.contains("password:") && !ran.out.contains("(yes/no"),
            "{}",
            ran.out
        );
    }
}
