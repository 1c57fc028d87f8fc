//! Configures, starts and stops the real balancers.
//!
//! `host` has one balancer with its agent, `pair` two of a kind, and `site` a fleet of all kinds in
//! three zones.

pub(crate) mod host;
pub(crate) mod http;
pub(crate) mod http2;
pub(crate) mod pair;
pub(crate) mod relays;
pub(crate) mod request;
pub(crate) mod site;

use std::{
    fs,
    io::{self, Write as _},
    net::{SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use crate::support::{
    agents::Desk,
    balancers::http::Backend,
    ports::reserved_port,
    process::Process,
    skip::{find, skip},
    wait::until,
};

/// HAProxy's configuration, with placeholders.
pub(crate) const HAPROXY_CFG: &str = include_str!("haproxy.cfg");
pub(crate) const NGINX_CONF: &str = include_str!("nginx.conf");
/// The manual's template for nginx.
pub(crate) const UPSTREAM_TEMPLATE: &str = include_str!("upstream.conf.tmpl");

/// Runs a program with process ids of its own, so that it sees no other process.
pub(crate) const CONTAINER: [&str; 5] =
    ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Whether this user may use [`CONTAINER`]. Skips the test if not.
pub(crate) fn has_containers() -> bool {
    let tried = Command::new(CONTAINER[0])
        .args(&CONTAINER[1..])
        .arg("true")
        .output();
    let works = tried.is_ok_and(|run| run.status.success());
    if !works {
        skip("process namespaces need root");
    }
    works
}

/// A balancer, killed when dropped.
pub(crate) struct Program {
    pub(crate) name: &'static str,
    /// The address for clients.
    pub(crate) front: SocketAddr,
    /// The balancer's table in its agent's configuration.
    pub(crate) table: String,
    /// The agent's file, without which the balancer does not start.
    pub(crate) generated: Option<PathBuf>,
    pub(crate) arguments: String,
    /// A command that runs the program, such as [`CONTAINER`].
    pub(crate) wrapper: &'static [&'static str],
    binary: PathBuf,
    dir: PathBuf,
    process: Option<Process>,
}

impl Program {
    pub(crate) fn new(name: &'static str, kind: &str, dir: &Path) -> Option<Self> {
        Some(Self {
            name,
            front: reserved_port(),
            table: String::new(),
            generated: None,
            arguments: String::new(),
            wrapper: &[],
            binary: find(kind)?,
            dir: dir.into(),
            process: None,
        })
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(
            self.dir.join(file),
            text.replace("@FRONT", &self.front.to_string()),
        )
        .unwrap();
    }

    pub(crate) fn haproxy(desk: &Desk, name: &'static str, backends: &[Backend]) -> Option<Self> {
        let mut program = Self::new(name, "haproxy", desk.dir.path())?;
        let text = HAPROXY_CFG
            .replace("@NAME", name)
            .replace("@WEB1", &backends[0].address.to_string())
            .replace("@WEB2", &backends[1].address.to_string());
        program.write(&format!("{name}.cfg"), &text);
        program.arguments = format!("-W -S unix@{name}-master.sock -f {name}.cfg");
        program.table = format!(
            "[[haproxy]]\nname = '{name}'\nsocket = '{name}.sock'\nstate-file = '{name}.state'\n\
             master = '{name}-master.sock'\n"
        );
        Some(program)
    }

    pub(crate) fn envoy(desk: &Desk) -> Option<Self> {
        let (mut program, admin) = (
            Self::new("envoy", "envoy", desk.dir.path())?,
            reserved_port(),
        );
        let address = |address: SocketAddr| {
            format!(
                "{{ socket_address: {{ address: {}, port_value: {} }} }}",
                address.ip(),
                address.port()
            )
        };
        let text = include_str!("envoy.yaml")
            .replace("@ADMIN", &address(admin))
            .replace("@FRONT", &address(program.front))
            .replace("@EDS", "eds");
        program.write("envoy.yaml", &text);
        program.arguments =
            "-c envoy.yaml --disable-hot-restart --concurrency 1 --log-level warn".into();
        program.table = format!("[envoy]\nendpoints = 'eds'\npools = ['web']\nadmin = '{admin}'\n");
        program.generated = Some(desk.path("eds/web.json"));
        Some(program)
    }

    pub(crate) fn nginx(desk: &Desk) -> Option<Self> {
        let mut program = Self::new("nginx", "nginx", desk.dir.path())?;
        program.write("nginx.conf", NGINX_CONF);
        program.write("upstream.conf.tmpl", UPSTREAM_TEMPLATE);
        program.arguments = "-p . -c nginx.conf -e nginx.log".into();
        let nginx = format!("{} {}", program.binary.display(), program.arguments);
        // The reload fails, and is repeated, until nginx runs: it may be starting with the previous
        // file.
        program.table = format!(
            "[[template]]\nname = 'nginx'\nprocess = 'nginx'\nsource = 'upstream.conf.tmpl'\n\
             target = 'upstream.conf'\ncheck = '{nginx} -t'\ncommand = '{nginx} -s reload'\n"
        );
        program.generated = Some(desk.path("upstream.conf"));
        Some(program)
    }

    pub(crate) fn pingora(desk: &Desk, options: &str) -> Option<Self> {
        let mut program = Self::new("pingora", "pingora", desk.dir.path())?;
        program.write(
            "pingora.yaml",
            "version: 1\npid_file: pingora.pid\nupgrade_sock: pingora.upgrade\n",
        );
        program.arguments = format!("serve {} --no-tls{options}", program.front);
        Some(program)
    }

    /// The manual's recipe for Traefik, on ports of the test.
    pub(crate) fn traefik(desk: &Desk) -> Option<Self> {
        let (mut program, api) = (
            Self::new("traefik", "traefik", desk.dir.path())?,
            reserved_port(),
        );
        let recipe = include_str!("../../../contrib/traefik/traefik.yml.tmpl")
            .replace("127.0.0.1:1", &reserved_port().to_string());
        program.write("traefik.yml.tmpl", &recipe);
        program.arguments = format!(
            "--global.checkNewVersion=false --global.sendAnonymousUsage=false --log.filePath=traefik.log \
             --entryPoints.web.address={} --entryPoints.traefik.address={api} --api.insecure \
             --entryPoints.web.asDefault --providers.file.filename=web.yml",
            program.front
        );
        program.table = format!(
            "[[template]]\nname = 'traefik'\nprocess = 'traefik'\nsource = 'traefik.yml.tmpl'\n\
             target = 'web.yml'\nloaded = 'http://{api}/api/http/routers/phalanx@file'\n"
        );
        program.generated = Some(desk.path("web.yml"));
        Some(program)
    }

    /// The manual's recipe for Caddy, on ports of the test.
    pub(crate) fn caddy(desk: &Desk) -> Option<Self> {
        let (mut program, admin) = (
            Self::new("caddy", "caddy", desk.dir.path())?,
            reserved_port(),
        );
        let site = format!(
            "{{\n\tadmin {admin}\n}}\n:{} {{\n\tbind 127.0.0.1",
            program.front.port()
        );
        program.write(
            "Caddyfile.tmpl",
            &include_str!("../../../contrib/caddy/Caddyfile.tmpl").replace(":8080 {", &site),
        );
        program.arguments = "run --config Caddyfile".into();
        program.table = format!(
            "[[template]]\nname = 'caddy'\nprocess = 'caddy'\nsource = 'Caddyfile.tmpl'\n\
             target = 'Caddyfile'\ncommand = '{} reload --config Caddyfile'\n",
            program.binary.display()
        );
        program.generated = Some(desk.path("Caddyfile"));
        Some(program)
    }

    /// Makes the program's processes bear another name, as in a vendor's build.
    pub(crate) fn rename(&mut self, name: &str) {
        let link = self.dir.join(name);
        std::os::unix::fs::symlink(&self.binary, &link).unwrap();
        self.binary = link;
    }

    /// Starts a process of the program with `more` arguments, which the caller owns.
    pub(crate) fn spawn(&self, more: &[&str]) -> Process {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.dir.join(format!("{}.log", self.name)));
        let mut words = self
            .wrapper
            .iter()
            .map(Path::new)
            .chain([self.binary.as_path()]);
        let mut command = Command::new(words.next().unwrap());
        command
            .args(words)
            .args(self.arguments.split(' '))
            .args(more)
            .current_dir(&self.dir)
            // Caddy writes there.
            .envs(["XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|name| (name, &self.dir)))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        Process::spawn(command.stderr(log.unwrap()))
    }

    pub(crate) async fn start(&mut self) {
        until("the agent has written its file", || {
            self.generated.as_deref().is_none_or(Path::exists)
        })
        .await;
        let process = self.spawn(&[]);
        let process = self.process.insert(process);
        until(&format!("{} listens", self.name), || {
            assert!(!process.has_ended(), "{} has ended", self.name);
            TcpStream::connect(self.front).is_ok()
        })
        .await;
    }

    pub(crate) async fn stop(&mut self) {
        self.kill();
        until("the port is free", || {
            TcpStream::connect(self.front).is_err()
        })
        .await;
    }

    pub(crate) async fn restart(&mut self) {
        self.stop().await;
        self.start().await;
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.join(format!("{}.log", self.name))).unwrap_or_default()
    }

    /// Sends a runtime command. The reply is empty if HAProxy does not answer.
    pub(crate) fn ask_haproxy(&self, command: &str) -> String {
        let reply = UnixStream::connect(self.dir.join(format!("{}.sock", self.name))).and_then(
            |mut stream| {
                stream.write_all(format!("{command}\n").as_bytes())?;
                io::read_to_string(stream)
            },
        );
        reply.unwrap_or_default()
    }

    /// The id of the HAProxy worker that answers, if one does.
    pub(crate) fn haproxy_worker(&self) -> Option<String> {
        self.ask_haproxy("show info")
            .lines()
            .find_map(|line| line.strip_prefix("Pid: "))
            .map(Into::into)
    }

    pub(crate) async fn reload_haproxy(&self) {
        let old = self.haproxy_worker();
        self.reload_haproxy_until("a new worker answers", || {
            self.haproxy_worker().is_some_and(|new| Some(new) != old)
        })
        .await;
    }

    /// Makes the master begin one reload, and waits for the condition.
    pub(crate) async fn reload_haproxy_until(&self, what: &str, condition: impl Fn() -> bool) {
        let reloads = self.haproxy_reloads();
        let mut signalled: Option<Instant> = None;
        until(what, || {
            // A master that is still executing itself misses the signal. One that is only slow must
            // not reload twice.
            let is_due = signalled.is_none_or(|at| at.elapsed() > Duration::from_secs(3));
            if is_due && self.haproxy_reloads() == reloads {
                self.signal("USR2");
                signalled = Some(Instant::now());
            }
            condition()
        })
        .await;
    }

    /// The number of reloads that HAProxy's master has begun.
    fn haproxy_reloads(&self) -> usize {
        self.log().matches("Reloading HAProxy").count()
    }

    /// The ids of the processes that the program has started.
    pub(crate) fn children(&self) -> Vec<String> {
        let children = fs::read_to_string(format!(
            "/proc/{0}/task/{0}/children",
            self.process.as_ref().unwrap().id()
        ))
        .unwrap();
        children.split_whitespace().map(Into::into).collect()
    }

    pub(crate) fn signal(&self, name: &str) {
        self.process.as_ref().unwrap().signal(name);
    }

    pub(crate) fn kill(&mut self) {
        let Some(mut process) = self.process.take() else {
            return;
        };
        if !self.wrapper.is_empty()
            || matches!(
                self.name,
                "envoy" | "pingora" | "traefik" | "caddy" | "redis"
            )
        {
            return process.kill();
        }
        // SIGKILL would orphan a master's workers. SIGTERM is repeated because a reloading master
        // may miss it.
        while !process.has_ended() {
            process.signal("TERM");
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}
