//! One balancer under traffic, with its agent and three backends, and the assertions on a drain's
//! answer.

use std::{fs, io, process::Command, time::Duration};

use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::TcpStream,
    sync::OwnedMutexGuard,
    task::JoinHandle,
};

use crate::support::{
    agents::{Agent, Desk, PHALANX},
    balancers::{
        Program,
        http::{Backend, Client, Load, message},
    },
    wait::{Wait, until},
};

/// The pause between a client's requests. It is long, because many of these tests share the
/// machine.
pub(crate) const REST: Duration = Duration::from_millis(20);
/// The time limit of a drain that must succeed. It is below the 90 s for which Traefik keeps idle
/// connections by default.
const SUCCEEDS_WITHIN: Duration = Duration::from_secs(45);

pub(crate) struct Host {
    pub(crate) load: Option<Load>,
    /// The agent at which commands run.
    pub(crate) agent: Option<Agent>,
    /// A command that runs the agent, such as [`CONTAINER`](super::CONTAINER).
    pub(crate) agent_wrapper: &'static [&'static str],
    pub(crate) program: Program,
    /// web-1, web-2 and web-3. The last is another machine: 127.0.0.2.
    pub(crate) backends: [Backend; 3],
    pub(crate) desk: Desk,
}

/// The backends of a drain that has succeeded, each with the number of its requests at that moment.
pub(crate) struct Drained(Vec<(Backend, u64)>);

/// A request that a backend has received and does not answer yet.
pub(crate) struct OpenRequest {
    gate: OwnedMutexGuard<()>,
    answer: JoinHandle<io::Result<String>>,
}

impl Host {
    /// Starts only the backends, so that a test can still edit the files. `None` if the program is
    /// not installed.
    pub(crate) async fn new(
        program: impl FnOnce(&Desk, &[Backend]) -> Option<Program>,
    ) -> Option<Self> {
        let (desk, far) = (Desk::new(), Backend::start_at("web-3", "127.0.0.2").await);
        let backends = [
            Backend::start("web-1").await,
            Backend::start("web-2").await,
            far,
        ];
        Some(Self {
            load: None,
            agent: None,
            agent_wrapper: &[],
            program: program(&desk, &backends)?,
            backends,
            desk,
        })
    }

    /// Starts the agent lb-1, adds the first `listed` backends to pool web, and starts the program
    /// and the traffic.
    pub(crate) async fn start(&mut self, listed: usize) {
        self.start_agent("").await;
        for backend in &self.backends[..listed] {
            self.run(&[
                "backends",
                "add",
                backend.name,
                &backend.address.to_string(),
                "--pool",
                "web",
            ]);
        }
        self.program.start().await;
        self.load = Some(Load::paced(REST, || self.client()));
        for backend in 0..listed.max(1) {
            self.uses(backend).await;
        }
    }

    /// Starts the agent lb-1 alone. `settings` continue its table `[agent]`.
    pub(crate) async fn start_agent(&mut self, settings: &str) {
        self.desk.configure(
            "lb-1",
            "bind-port = 0",
            &format!("{settings}\n{}", self.program.table),
        );
        let wrapped = || {
            self.desk
                .agent("lb-1", self.desk.logged("lb-1", &mut self.wrapped("agent")))
        };
        let agent = if self.agent_wrapper.is_empty() {
            self.desk.start_configured("lb-1").await
        } else {
            self.desk.serving("lb-1", wrapped).await
        };
        self.agent = Some(agent);
    }

    /// A command of phalanx with the agent's configuration, inside the agent's wrapper.
    pub(crate) fn wrapped(&self, command: &str) -> Command {
        let words = [
            self.agent_wrapper,
            &[PHALANX, command, "--config", "lb-1.toml"],
        ]
        .concat();
        self.desk.command_of(words[0], &words[1..])
    }

    /// Waits until the agent has reached the balancer, and that follows the fleet.
    pub(crate) async fn settle(&self) {
        until("the balancer is up to date", || {
            self.run(&["balancers"]).contains("all answer, obey")
        })
        .await;
    }

    /// Writes a file in which `@FRONT` is the balancer's address, and `@0` to `@2` are the
    /// backends'.
    pub(crate) fn write(&self, file: &str, text: &str) {
        let mut text = text.replace("@FRONT", &self.program.front.to_string());
        for (index, backend) in self.backends.iter().enumerate() {
            text = text.replace(&format!("@{index}"), &backend.address.to_string());
        }
        fs::write(self.desk.path(file), text).unwrap();
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.desk.path(file)).unwrap_or_default()
    }

    /// Replaces a text in a file, and returns the previous contents.
    pub(crate) fn edit(&self, file: &str, from: &str, to: &str) -> String {
        let before = self.read(file);
        assert!(before.contains(from), "{file} lacks {from:?}");
        self.write(file, &before.replace(from, to));
        before
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.program.name, self.program.front)
    }

    #[track_caller]
    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        self.desk.ok(self.agent.as_ref().unwrap(), arguments)
    }

    /// Asserts exit code 1, and returns the output.
    #[track_caller]
    pub(crate) fn fails(&self, arguments: &[&str]) -> String {
        self.desk.fails(self.agent.as_ref().unwrap(), arguments, 1)
    }

    /// Repeats a command, which must fail each time, until it says all these words. On a busy
    /// machine, a short `--wait` may end before an agent has reported.
    pub(crate) async fn fails_saying(&self, arguments: &[&str], words: &[&str]) {
        let wait = Wait::begin();
        loop {
            let said = self.fails(arguments);
            if words.iter().all(|word| said.contains(word)) {
                return;
            }
            wait.pause(&format!("{arguments:?} says {words:?}, not: {said}"))
                .await;
        }
    }

    /// The output of `phalanx doctor` for the agent's configuration.
    pub(crate) fn doctor(&self) -> String {
        self.desk.run_line("doctor --config lb-1.toml").out
    }

    /// Asserts that `drain --wait` succeeds, and that the following traffic does not reach these
    /// backends.
    pub(crate) async fn drain(&self, words: &[&str], backends: &[usize]) -> Drained {
        self.run(
            &[
                &["drain"],
                words,
                &["--wait", &SUCCEEDS_WITHIN.as_secs().to_string()],
            ]
            .concat(),
        );
        let count = |index: &usize| {
            (
                self.backends[*index].clone(),
                self.backends[*index].requests(),
            )
        };
        let drained = Drained(backends.iter().map(count).collect());
        self.spares(&drained).await;
        drained
    }

    /// Asserts, after 30 more requests, that none has reached the backends since their drain
    /// succeeded.
    pub(crate) async fn spares(&self, Drained(backends): &Drained) {
        let load = self.load.as_ref().unwrap();
        load.faults();
        let (before, mut failed) = (load.answered(), 0);
        until("the traffic goes on", || {
            failed += load.faults().len() as u64; // a pool may have no backend left
            load.answered() - before + failed >= 30
        })
        .await;
        for (backend, before) in backends {
            assert_eq!(
                backend.requests() - before,
                0,
                "requests to {} after exit code 0",
                backend.name
            );
        }
    }

    /// Asserts that `drain --wait` fails, and repeats it until the line of this host's balancer has
    /// all of `texts`. The backend may be the last of its pool.
    #[track_caller]
    pub(crate) fn waits(&self, word: &str, texts: &[&str]) {
        // A template's driver confirms nothing for a second after a reload, so a shorter wait would
        // fail in any case.
        let seconds = if self.program.table.contains("[[template]]") {
            "3"
        } else {
            "1"
        };
        let wait = Wait::within(SUCCEEDS_WITHIN);
        let balancer = format!("lb-1/{}: ", self.program.name);
        loop {
            let said = self.fails(&["drain", word, "--wait", seconds, "--below-floor"]);
            let mut answers = said
                .lines()
                .filter_map(|line| line.trim_start().strip_prefix(&balancer));
            if answers.any(|answer| texts.iter().all(|text| answer.contains(text))) {
                return;
            }
            wait.block(&format!("a line has {balancer:?} and {texts:?}:\n{said}"));
        }
    }

    #[track_caller]
    pub(crate) fn is_unknown(&self, word: &str, cause: &str) {
        self.waits(word, &["unknown, because", cause]);
    }

    /// Waits until a new request reaches the backend.
    pub(crate) async fn uses(&self, backend: usize) {
        let (backend, before) = (&self.backends[backend], self.backends[backend].requests());
        until(&format!("{} gets requests", backend.name), || {
            backend.requests() > before
        })
        .await;
    }

    pub(crate) async fn undrain(&self, word: &str, backend: usize) {
        self.run(&["undrain", word]);
        self.uses(backend).await;
    }

    /// Sends requests for `/slow` until one reaches the backend.
    pub(crate) async fn open_request(&self, backend: usize) -> OpenRequest {
        let backend = &self.backends[backend];
        let (gate, before) = (
            backend.gate.clone().lock_owned().await,
            backend.slow_requests(),
        );
        for _ in 0..200 {
            let (mut client, path) = (self.client(), format!("/slow?at={}", backend.name));
            let answer = tokio::spawn(async move { client.get(&path).await });
            until("the request arrives", || {
                answer.is_finished() || backend.slow_requests() > before
            })
            .await;
            if backend.slow_requests() > before {
                return OpenRequest { gate, answer };
            }
        }
        panic!("no request reaches {}", backend.name);
    }

    /// Returns a connection that the balancer has accepted, on which `sent` is the beginning of a
    /// request.
    pub(crate) async fn begin_request(&self, sent: &str) -> BufReader<TcpStream> {
        let mut stream = TcpStream::connect(self.program.front).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        self.client().get("/").await.unwrap(); // connections are accepted in order
        BufReader::new(stream)
    }
}

/// Sends the rest of a request, and closes the connection. Returns the backend's name, if one has
/// answered.
pub(crate) async fn end_request(mut stream: BufReader<TcpStream>, rest: &str) -> Option<String> {
    stream.write_all(rest.as_bytes()).await.ok()?;
    message(&mut stream).await.ok()?.map(|(_, body)| body)
}

impl OpenRequest {
    /// Lets the backend answer, and asserts that the answer reaches the client.
    pub(crate) async fn finish(self) {
        drop(self.gate);
        self.answer.await.unwrap().unwrap();
    }

    /// Asserts that the request ends without the backend's answer.
    pub(crate) async fn ends_unanswered(self) {
        until("the request ends", || self.answer.is_finished()).await;
        self.answer.await.unwrap().unwrap_err();
    }
}
