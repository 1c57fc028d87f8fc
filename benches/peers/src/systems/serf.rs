//! HashiCorp's Serf: an agent for each node, as its package installs it, with its profile for a
//! local network and a shared key. Orders and news go over the agent's own RPC.

use std::{
    io::{BufReader, Write as _},
    net::{TcpStream, ToSocketAddrs},
    ops::Range,
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Node, Observer, Setup, key,
    server::{ServerProcess, when_open},
    value,
};
use crate::Failure;

/// 32 bytes in base64.
const KEY: &str = "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=";
/// An agent's RPC has the port of its node and this.
const RPC: u16 = 250;

/// What the installed agent says of itself, in one line.
pub(super) fn version() -> Option<String> {
    let output = Command::new("serf").arg("version").output().ok()?;
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .next()
        .map(|line| line.trim_start_matches("Serf ").into())
}

pub(super) async fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let address = setup.address();
    let rpc = (address.ip(), address.port() + RPC);
    let mut agent = Command::new("serf");
    agent
        .args(["agent", "-profile=lan", "-log-level=err"])
        .args([
            format!("-encrypt={KEY}"),
            format!("-node={}", setup.name()),
            format!("-bind={address}"),
            format!("-rpc-addr={}:{}", rpc.0, rpc.1),
        ]);
    agent.args(setup.seed().map(|seed| format!("-join={seed}")));
    let agent = ServerProcess::spawn(&mut agent)?;
    let orders = when_open(|| Link::open(rpc)).await?;
    let mut news = Link::open(rpc)?;
    news.order("stream", &rmp_serde::to_vec_named(&Stream { kind: "*" })?)?;
    std::thread::spawn(move || {
        while let Ok(event) = news.head().and_then(|()| news.body::<Event>()) {
            match event.kind.as_str() {
                "user" => observer.store(&event.name, event.payload.unwrap_or_default()),
                "member-failed" => event
                    .members
                    .iter()
                    .for_each(|member| observer.death(&member.name)),
                _ => {}
            }
        }
    });
    Ok(Box::new(Started {
        agent,
        orders: Mutex::new(orders),
    }))
}

struct Started {
    agent: ServerProcess,
    orders: Mutex<Link>,
}

impl Started {
    fn orders(&self) -> MutexGuard<'_, Link> {
        self.orders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn members(&self) -> Result<Vec<Member>, Failure> {
        let mut link = self.orders();
        link.order("members", &[])?;
        Ok(link.body::<Members>()?.members)
    }

    fn event(&self, update: u64) -> Result<(), Failure> {
        let event = UserEvent {
            name: key(update),
            payload: value(update, 0),
            coalesce: false,
        };
        self.orders()
            .order("event", &rmp_serde::to_vec_named(&event)?)
    }
}

impl Node for Started {
    fn sees(&self) -> usize {
        let members = self.members().unwrap_or_default();
        members
            .iter()
            .filter(|member| member.status == "alive")
            .count()
    }

    fn write(&self, updates: Range<u64>) {
        for update in updates {
            self.event(update).expect("a running agent takes events");
        }
    }

    fn process(&self) -> Option<u32> {
        Some(self.agent.id())
    }
}

/// A connection to an agent: MessagePack both ways, a head before each body.
struct Link {
    stream: TcpStream,
    reader: BufReader<TcpStream>,
    ordered: u64,
}

impl Link {
    fn open(address: impl ToSocketAddrs) -> Result<Self, Failure> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        let mut link = Self {
            reader: BufReader::new(stream.try_clone()?),
            stream,
            ordered: 0,
        };
        link.order(
            "handshake",
            &rmp_serde::to_vec_named(&Handshake { version: 1 })?,
        )?;
        Ok(link)
    }

    /// Sends a command, and reads whether it was taken.
    fn order(&mut self, command: &str, body: &[u8]) -> Result<(), Failure> {
        self.ordered += 1;
        let mut order = rmp_serde::to_vec_named(&Order {
            command,
            seq: self.ordered,
        })?;
        order.extend_from_slice(body);
        self.stream.write_all(&order)?;
        self.head()
    }

    fn head(&mut self) -> Result<(), Failure> {
        let head: Head = rmp_serde::from_read(&mut self.reader)?;
        if head.error.is_empty() {
            Ok(())
        } else {
            Err(head.error.into())
        }
    }

    fn body<T: DeserializeOwned>(&mut self) -> Result<T, Failure> {
        Ok(rmp_serde::from_read(&mut self.reader)?)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Order<'a> {
    command: &'a str,
    seq: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Head {
    error: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Handshake {
    version: u8,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Stream<'a> {
    #[serde(rename = "Type")]
    kind: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct UserEvent {
    name: String,
    payload: String,
    coalesce: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Members {
    members: Vec<Member>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Member {
    name: String,
    status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    #[serde(rename = "Event")]
    kind: String,
    #[serde(default)]
    name: String,
    payload: Option<String>,
    #[serde(default)]
    members: Vec<Member>,
}
