//! A key-value bucket of NATS, kept in memory by every server, with mutual TLS between them.
//!
//! The clients answer no `PING`, which a server tolerates for four minutes.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    ops::Range,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::{
    CONFIRMED_KEY, Node, Observer, Setup, key,
    nats::{self, CONNECT},
    server::{ServerProcess, read_lines, when_open},
    value,
};
use crate::Failure;

/// A request gets no answer while the servers have no leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const SUBJECT: &str = "$KV.updates";

struct KvNode {
    process: ServerProcess,
    setup: Setup,
    writer: TcpStream,
    asker: Mutex<Asker>,
}

/// A client that waits for the answer to each request.
struct Asker {
    stream: BufReader<TcpStream>,
    inbox: String,
    request_count: u64,
    has_watch: bool,
}

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let name = setup.name();
    let settings = format!("server_name: {name}\njetstream {{ store_dir: {name}.store }}");
    let process = nats::spawn(setup, 0..setup.nodes, &settings)?;
    let clients = nats::for_clients(setup);

    let writer = connect(clients, &format!("written.{name}")).await?;
    let mut acks = writer.try_clone()?;
    std::thread::spawn(move || io::copy(&mut acks, &mut io::sink())); // it ends with the server

    let inbox = format!("answer.{name}");
    let stream = connect(clients, &format!("{inbox}.*")).await?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let asker = Asker {
        stream: BufReader::new(stream),
        inbox,
        request_count: 0,
        has_watch: false,
    };

    let mut watcher = tokio::net::TcpStream::connect(clients).await?;
    let subscription = format!("{CONNECT}SUB watch.{name} 1\r\n");
    watcher.write_all(subscription.as_bytes()).await?;
    let head = format!("MSG {SUBJECT}.");
    tokio::spawn(read_lines(watcher, move |line| {
        if let Some((key, _)) = line
            .strip_prefix(&head)
            .and_then(|rest| rest.split_once(' '))
        {
            observer.update(key);
        }
    }));

    Ok(Box::new(KvNode {
        process,
        setup: setup.clone(),
        writer,
        asker: Mutex::new(asker),
    }))
}

async fn connect(address: SocketAddr, subject: &str) -> Result<TcpStream, Failure> {
    let mut stream = when_open(|| TcpStream::connect(address)).await?;
    stream.set_nodelay(true)?;
    stream.write_all(format!("{CONNECT}SUB {subject} 1\r\n").as_bytes())?;
    Ok(stream)
}

fn publication(subject: &str, reply_to: &str, body: &str) -> String {
    format!("PUB {subject} {reply_to} {}\r\n{body}\r\n", body.len())
}

impl Asker {
    fn ask(&mut self, subject: &str, body: &str) -> Result<(), Failure> {
        // Each request has its own subject, so that a late answer is not taken for the next.
        self.request_count += 1;
        let reply_to = format!("{}.{}", self.inbox, self.request_count);
        let request = publication(subject, &reply_to, body);
        self.stream.get_mut().write_all(request.as_bytes())?;

        let head = format!("MSG {reply_to} ");
        let mut lines = (&mut self.stream).lines();
        let mut next_line = || lines.next().ok_or("the server has gone");
        while !next_line()??.starts_with(&head) {}

        let answer: Value = serde_json::from_str(&next_line()??)?;
        match answer.get("error") {
            Some(error) => Err(error.to_string().into()),
            None => Ok(()),
        }
    }

    /// Creates the bucket unless it exists, and this node's watch of it.
    fn create_watch(&mut self, setup: &Setup) -> Result<(), Failure> {
        let bucket = json!({
            "name": "KV_updates",
            "subjects": [format!("{SUBJECT}.>")],
            "max_msgs_per_subject": 1,
            "storage": "memory",
            "num_replicas": setup.nodes,
        });
        self.ask("$JS.API.STREAM.CREATE.KV_updates", &bucket.to_string())?;

        let name = setup.name();
        let config = json!({
            "name": name,
            "deliver_subject": format!("watch.{name}"),
            "ack_policy": "none",
            "deliver_policy": "all",
            "num_replicas": 1,
            "mem_storage": true,
        });
        let watch = json!({ "stream_name": "KV_updates", "config": config });
        let subject = format!("$JS.API.CONSUMER.CREATE.KV_updates.{name}");
        self.ask(&subject, &watch.to_string())
    }
}

impl Node for KvNode {
    /// A watch can be created only once all servers are there.
    fn sees(&self) -> usize {
        let mut asker = self.asker.lock().unwrap_or_else(PoisonError::into_inner);
        if !asker.has_watch {
            asker.has_watch = asker.create_watch(&self.setup).is_ok();
        }

        if asker.has_watch { self.setup.nodes } else { 0 }
    }

    fn write(&self, updates: Range<u64>) {
        let reply_to = format!("written.{}", self.setup.name());
        let request = |update| {
            let subject = format!("{SUBJECT}.{}", key(update));
            publication(&subject, &reply_to, &value(update, 0))
        };

        let requests: String = updates.map(request).collect();
        (&self.writer)
            .write_all(requests.as_bytes())
            .expect("a running server takes updates");
    }

    fn confirm(&self) -> Result<usize, Failure> {
        let mut asker = self.asker.lock().unwrap_or_else(PoisonError::into_inner);
        asker.ask(&format!("{SUBJECT}.{CONFIRMED_KEY}"), &value(0, 0))?;
        Ok(super::majority(self.setup.nodes))
    }

    fn process(&self) -> Option<u32> {
        Some(self.process.id())
    }
}
