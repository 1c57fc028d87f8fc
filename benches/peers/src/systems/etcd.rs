//! etcd with mutual TLS between its members. Its clients use gRPC, with the few fields that they need.

use std::{
    fs,
    net::SocketAddr,
    ops::Range,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use prost::Message;
use tokio::runtime::Handle;
use tonic::{Request, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

use super::{CONFIRMED_KEY, Node, Observer, Setup, key, server::ServerProcess, value};
use crate::{Failure, machine};

/// The distance of a member's port for clients from its port for peers.
const CLIENTS: u16 = 250;
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, Message)]
struct WatchRequest {
    #[prost(message, tag = "1")]
    create_request: Option<KeyRange>,
}

#[derive(Clone, Message)]
struct KeyRange {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    range_end: String,
}

#[derive(Clone, Message)]
struct WatchResponse {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<Event>,
}

#[derive(Clone, Message)]
struct Event {
    #[prost(message, tag = "2")]
    kv: Option<KeyValue>,
}

#[derive(Clone, Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "5")]
    value: String,
}

struct EtcdNode {
    process: ServerProcess,
    channel: Channel,
    runtime: Handle,
    node_count: usize,
    is_watching: Arc<AtomicBool>,
}

pub(super) fn version() -> Option<String> {
    machine::said("etcd", &["--version"])
        .strip_prefix("etcd Version: ")
        .map(Into::into)
}

/// Starts a member. It answers its clients once a majority has started.
pub(super) fn start(setup: &Setup, observer: Observer) -> Result<Box<dyn Node>, Failure> {
    let address = setup.address();
    let clients = SocketAddr::new(address.ip(), address.port() + CLIENTS);

    let path = setup.home.join(format!("{}.yaml", setup.name()));
    fs::write(&path, config(setup, clients))?;
    let mut command = Command::new("etcd");
    command.arg("--config-file").arg(path);
    let process = ServerProcess::spawn(command.current_dir(&setup.home))?;

    let endpoint = Channel::from_shared(format!("http://{clients}"))?;
    let watch_channel = endpoint.connect_lazy();
    let is_watching = Arc::new(AtomicBool::new(false));
    let has_begun = Arc::clone(&is_watching);
    tokio::spawn(async move {
        while !has_begun.load(Relaxed) {
            // An error means that the member has not started yet, or has ended.
            let _ = watch(watch_channel.clone(), &observer, &has_begun).await;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    });

    Ok(Box::new(EtcdNode {
        process,
        channel: endpoint.connect_lazy(),
        runtime: Handle::current(),
        node_count: setup.nodes,
        is_watching,
    }))
}

fn config(setup: &Setup, clients: SocketAddr) -> String {
    let name = setup.name();
    let address = setup.address();
    let member = |number| {
        format!(
            "{}=https://{}",
            super::name(number),
            setup.address_of(number)
        )
    };
    let members: Vec<_> = (0..setup.nodes).map(member).collect();
    let members = members.join(",");

    let lines = [
        format!("name: {name}"),
        format!("data-dir: {name}"),
        format!("listen-client-urls: http://{clients}"),
        format!("advertise-client-urls: http://{clients}"),
        format!("listen-peer-urls: https://{address}"),
        format!("initial-advertise-peer-urls: https://{address}"),
        format!("initial-cluster: {members}"),
        "peer-transport-security:".into(),
        "  cert-file: cert.pem".into(),
        "  key-file: key.pem".into(),
        "  trusted-ca-file: cert.pem".into(),
        "  client-cert-auth: true".into(),
    ];
    lines.join("\n")
}

async fn watch(
    channel: Channel,
    observer: &Observer,
    has_begun: &AtomicBool,
) -> Result<(), Failure> {
    let all_keys = KeyRange {
        key: "0".into(),
        range_end: "z".into(),
    };
    let request = WatchRequest {
        create_request: Some(all_keys),
    };
    let requests = stream::iter([request]).chain(stream::pending());

    let mut client = Grpc::new(channel);
    client.ready().await?;
    let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
    let call = client.streaming(Request::new(requests), path, codec);
    let mut responses = call.await?.into_inner();

    while let Some(response) = responses.message().await? {
        has_begun.fetch_or(response.created, Relaxed);
        for KeyValue { key, value } in response.events.into_iter().filter_map(|event| event.kv) {
            observer.store(&key, value);
        }
    }
    Ok(())
}

async fn put(channel: Channel, key: String, value: String) -> Result<(), Failure> {
    let mut client = Grpc::new(channel);
    client.ready().await?;

    let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
    let request = Request::new(PutRequest { key, value });
    let codec = ProstCodec::<PutRequest, ()>::default();
    client.unary(request, path, codec).await?;
    Ok(())
}

impl Node for EtcdNode {
    fn sees(&self) -> usize {
        if self.is_watching.load(Relaxed) {
            self.node_count
        } else {
            0
        }
    }

    /// A put that fails shows as an update that never arrives.
    fn write(&self, updates: Range<u64>) {
        for update in updates {
            let call = put(self.channel.clone(), key(update), value(update, 0));
            self.runtime.spawn(call);
        }
    }

    fn confirm(&self) -> Result<usize, Failure> {
        let call = put(self.channel.clone(), CONFIRMED_KEY.into(), value(0, 0));
        self.runtime.block_on(call)?;
        Ok(super::majority(self.node_count))
    }

    fn process(&self) -> Option<u32> {
        Some(self.process.id())
    }
}
