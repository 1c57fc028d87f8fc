//! Tests a program's pool among real programs: `twin` beside nginx and Envoy, `upstreams` in front
//! of nginx and tonic, and `example` and `grpc` as the examples have it. `faulty` and `shop` have
//! the backends.

mod example;
mod faulty;
mod grpc;
#[path = "../../../examples/grpc_client.rs"]
#[expect(dead_code, reason = "the tests of commands run its `main`")]
mod grpc_client;
#[path = "../../../examples/hyper_proxy.rs"]
mod hyper_proxy;
mod shop;
mod twin;
mod upstreams;

use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};

use crate::support::agents::Desk;
use crate::support::balancers::Program;
use crate::support::process::{Process, alone};
use crate::support::{ports::reserved_port, wait::until};

#[test]
#[ignore = "the process of the proxy, which other tests start"]
fn run_hyper_proxy() {
    if std::env::var_os("LISTEN").is_some() {
        hyper_proxy::main().unwrap();
    }
}

/// The example proxy, as a fleet of its own.
struct Proxy {
    process: Process,
    front: SocketAddr,
    desk: Desk,
}

impl Proxy {
    async fn start(variables: &[(&str, &str)]) -> Self {
        Self::start_from(alone("pool::run_hyper_proxy"), variables).await
    }

    async fn start_from(mut command: Command, variables: &[(&str, &str)]) -> Self {
        let (desk, front) = (Desk::new(), reserved_port());
        desk.configure("cluster", "bind-port = 0", "");
        command
            .current_dir(desk.dir.path())
            .env("LISTEN", front.to_string())
            .stdout(Stdio::null());
        let process = desk.logged("proxy", command.envs(variables.iter().copied()));
        until("the proxy listens", || TcpStream::connect(front).is_ok()).await;
        Self {
            process,
            front,
            desk,
        }
    }

    #[track_caller]
    fn order(&self, line: &str) -> String {
        let outcome = self.desk.run_line(&format!("{line} --socket proxy.sock"));
        assert_eq!(
            outcome.code,
            Some(0),
            "{line}\n{}{}",
            outcome.out,
            outcome.err
        );
        outcome.out
    }
}

/// Starts nginx with this text in its `http` block. `@FRONT` stands for its address.
async fn nginx(desk: &Desk, http: &str) -> Option<Program> {
    let mut nginx = Program::nginx(desk)?;
    let usual = desk.read("nginx.conf");
    let (head, _) = usual.split_once("include upstream.conf").unwrap();
    desk.write(
        "nginx.conf",
        format!(
            "{head}{}}}",
            http.replace("@FRONT", &nginx.front.to_string())
        ),
    );
    nginx.generated = None;
    nginx.start().await;
    Some(nginx)
}
