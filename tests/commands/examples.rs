//! Runs the examples of the pool as processes under traffic, beside an agent that gives the orders.

#[path = "../../examples/grpc_client.rs"]
mod grpc_client;
#[path = "../../examples/hyper_proxy.rs"]
mod hyper_proxy;

use std::{
    convert::Infallible,
    fs,
    io::Write as _,
    net::SocketAddr,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::{
    HeaderMap, Request, Response,
    body::{Bytes, Frame, Incoming},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use crate::support::{
    agents::{Agent, Desk},
    balancers::http::{Client, Load},
    ports::reserved_port,
    process::{Process, alone},
    wait::{LIMIT, Wait, until},
};

const PROGRAM: &str = "program";

#[test]
#[ignore = "the process of the proxy, which the test below starts"]
fn run_hyper_proxy() {
    if std::env::var_os("LISTEN").is_some() {
        hyper_proxy::main().unwrap();
    }
}

#[test]
#[ignore = "the process of the client, which the test below starts"]
fn run_grpc_client() {
    if std::env::var_os("LISTEN").is_some() {
        grpc_client::main().unwrap();
    }
}

async fn download(front: SocketAddr) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let mut stream = tokio::net::TcpStream::connect(front).await.unwrap();
    stream
        .write_all(b"GET /download HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// An agent, and three backends of one pool.
struct Stage {
    pool: &'static str,
    backends: Vec<Server>,
    /// Downloads end when this is set.
    may_end: watch::Sender<bool>,
    operator: Agent,
    desk: Desk,
}

impl Stage {
    async fn new(pool: &'static str) -> Self {
        let desk = Desk::new();
        let operator = desk.start("operator", &[]).await;
        let mut stage = Self {
            pool,
            backends: Vec::new(),
            may_end: watch::Sender::new(false),
            operator,
            desk,
        };
        for name in ["web-1", "web-2", "web-3"] {
            let server = Server::start(name, pool == "grpc", stage.may_end.subscribe()).await;
            stage.order(&format!(
                "backends add {name} {} --pool {pool}",
                server.address
            ));
            stage.backends.push(server);
        }
        stage
    }

    fn program(&self, test: &str, front: SocketAddr) -> Command {
        self.desk.configure(
            PROGRAM,
            &format!("bind-port = 0\nseeds = ['{}']", self.operator.address),
            "",
        );
        self.desk
            .write("cluster.toml", self.desk.read("program.toml"));
        let mut command = alone(&format!("examples::{test}"));
        command
            .current_dir(self.desk.dir.path())
            .env("LISTEN", front.to_string())
            .stdout(Stdio::null());
        command
    }

    #[track_caller]
    fn order(&self, line: &str) {
        let outcome = self
            .desk
            .run(&self.operator, &line.split(' ').collect::<Vec<_>>(), "");
        assert_eq!(
            outcome.code,
            Some(0),
            "{line}\n{}{}",
            outcome.out,
            outcome.err
        );
    }

    fn downloads(&self) -> u64 {
        self.backends
            .iter()
            .map(|server| server.counts.downloads.load(SeqCst))
            .sum()
    }

    /// Waits until the backends have got 200 more requests.
    async fn serves(&self) {
        let all = || self.backends.iter().map(Server::requests).sum::<u64>();
        let before = all();
        until("requests arrive", || all() > before + 200).await;
    }

    /// Drains the backend that has the download, removes another, and lists one that refuses
    /// connections.
    async fn play(&self) {
        until("all backends get requests", || {
            self.backends.iter().all(|server| server.requests() > 10)
        })
        .await;
        let has_download = |server: &&Server| server.counts.downloads.load(SeqCst) > 0;
        let drained = self.backends.iter().find(has_download).unwrap();
        let removed = self
            .backends
            .iter()
            .find(|server| !has_download(server))
            .unwrap();

        self.order(&format!("drain {}", drained.name));
        let progress = || {
            self.desk
                .run(&self.operator, &["drain", drained.name, "--wait", "1"], "")
        };
        until("the drain waits for the download alone", || {
            let waited = progress();
            assert_ne!(waited.code, Some(0), "{}", waited.out);
            [waited.out, waited.err]
                .concat()
                .contains("1 connection open")
        })
        .await;
        self.may_end.send_replace(true);
        self.order(&format!(
            "drain {} --wait {}",
            drained.name,
            LIMIT.as_secs()
        ));
        let before = drained.requests();
        self.serves().await;
        assert_eq!(drained.requests(), before, "requests after the drain");
        self.order(&format!("undrain {}", drained.name));
        until("it is back", || drained.requests() > before).await;

        self.order(&format!("backends remove {}", removed.name));
        loop {
            let before = removed.requests();
            self.serves().await;
            if removed.requests() == before {
                break;
            }
        }

        self.order(&format!(
            "backends add web-4 {} --pool {} --weight 5",
            reserved_port(),
            self.pool
        ));
        let is_out = |backend: &serde_json::Value| {
            backend["state"] == "broken" || backend["state"] == "down"
        };
        let listed = || self.desk.json(&self.operator, &["backends"]);
        until("the program takes it out", || {
            listed()["backends"].as_array().unwrap().iter().any(is_out)
        })
        .await;
        self.serves().await;
    }
}

/// A backend for HTTP/1.1 or gRPC. It sends the head of a download at once, and its end when it
/// may.
struct Server {
    name: &'static str,
    address: SocketAddr,
    counts: Arc<Counts>,
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Counts {
    requests: AtomicU64,
    downloads: AtomicU64,
}

impl Server {
    async fn start(name: &'static str, is_grpc: bool, may_end: watch::Receiver<bool>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let counts = Arc::<Counts>::default();
        let counting = Arc::clone(&counts);
        let service = service_fn(move |request| {
            std::future::ready(answer(&request, &counting, may_end.clone()))
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                let (stream, service) = (TokioIo::new(stream), service.clone());
                if is_grpc {
                    tokio::spawn(
                        http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service),
                    );
                } else {
                    tokio::spawn(http1::Builder::new().serve_connection(stream, service));
                }
            }
        });
        Self {
            name,
            address,
            counts,
            _tasks: tasks,
        }
    }

    fn requests(&self) -> u64 {
        self.counts.requests.load(SeqCst)
    }
}

type Frames = stream::BoxStream<'static, Result<Frame<Bytes>, Infallible>>;

fn answer(
    request: &Request<Incoming>,
    counts: &Counts,
    mut may_end: watch::Receiver<bool>,
) -> hyper::http::Result<Response<StreamBody<Frames>>> {
    /// A gRPC message that says SERVING.
    const SERVING: &[u8] = &[0, 0, 0, 0, 2, 8, 1];

    let path = request.uri().path();
    let is_download = path == "/download" || path.ends_with("/Watch");
    let is_check = path == "/health"; // a drained backend is still checked
    counts.requests.fetch_add((!is_check).into(), SeqCst);
    counts.downloads.fetch_add(is_download.into(), SeqCst);
    let (response, first, last) = if path.starts_with("/grpc") {
        let trailers = HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]);
        (
            Response::builder().header("content-type", "application/grpc"),
            SERVING,
            Frame::trailers(trailers),
        )
    } else if is_download {
        (
            Response::builder(),
            &b"begin"[..],
            Frame::data("end".into()),
        )
    } else {
        (
            Response::builder().header("content-length", 2),
            &b"o"[..],
            Frame::data("k".into()),
        )
    };
    let end = async move {
        let _ = may_end.wait_for(|may_end| *may_end || !is_download).await;
        last
    };
    let frames = stream::iter([Frame::data(first.into())]).chain(stream::once(end));
    response.body(StreamBody::new(frames.map(Ok).boxed()))
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_grpc_client_fails_no_call_through_a_drain_a_removal_and_a_refusing_backend() {
        let stage = Stage::new("grpc").await;
        let mut command = stage.program("run_grpc_client", reserved_port());
        command
            .stdin(Stdio::piped())
            .stdout(fs::File::create(stage.desk.path("calls")).unwrap());
        let mut client: Process = stage.desk.logged(PROGRAM, &mut command);
        let mut input = client.0.stdin.take().unwrap();
        writeln!(input, "watch").unwrap();
        until("the stream has begun", || stage.downloads() == 1).await;
        let mut sent = 0;
        let calling = async {
            loop {
                // Several at a time, so that some wait for a connection that another one makes.
                input.write_all(b"check\ncheck\ncheck\ncheck\n").unwrap();
                sent += 4;
                until("the calls have ended", || {
                    stage.desk.read("calls").lines().count() >= sent
                })
                .await;
            }
        };
        tokio::select! {
            () = stage.play() => {}
            () = calling => {}
        }
        until("the stream has ended", || {
            stage.desk.read("calls").contains("answered watch")
        })
        .await;
        let calls = stage.desk.read("calls");
        assert_eq!(
            calls
                .lines()
                .filter(|line| line.contains("failed"))
                .collect::<Vec<_>>(),
            [""; 0]
        );

        for name in ["web-1", "web-2", "web-3"] {
            stage.desk.run(
                &stage.operator,
                &["backends", "remove", name, "--below-floor"],
                "",
            ); // one is gone already
        }
        until("a call fails as callers expect", || {
            writeln!(input, "check").unwrap();
            stage
                .desk
                .read("calls")
                .contains("failed with Unavailable: backend web-4 at")
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_hyper_proxy_fails_no_request_through_a_drain_a_removal_and_a_refusing_backend() {
        let stage = Stage::new("web").await;
        let front = reserved_port();
        let _proxy = stage
            .desk
            .logged(PROGRAM, &mut stage.program("run_hyper_proxy", front));
        until("the proxy listens", || {
            std::net::TcpStream::connect(front).is_ok()
        })
        .await;
        let download = tokio::spawn(async move { download(front).await });
        until("the download has begun", || stage.downloads() == 1).await;
        let load: Vec<_> = (0..4)
            .map(|_| Load::paced(Duration::from_millis(1), || Client::new("hyper", front)))
            .collect();

        stage.play().await;
        assert!(download.await.unwrap().ends_with("end\r\n0\r\n\r\n"));
        assert_eq!(
            load.iter().flat_map(Load::faults).collect::<Vec<_>>(),
            [""; 0]
        );

        for name in ["web-1", "web-2", "web-3", "web-4"] {
            stage.desk.run(
                &stage.operator,
                &["backends", "remove", name, "--below-floor"],
                "",
            ); // one is gone already
        }
        let mut client = Client::new("hyper", front);
        let wait = Wait::begin();
        while !client
            .get("/")
            .await
            .is_err_and(|error| error.to_string().contains("503"))
        {
            wait.pause("an empty pool is answered with 503").await;
        }
    }
}
