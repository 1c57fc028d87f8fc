//! `memberlist`, the Rust port of HashiCorp's: over UDP and TCP with its shared key, and over QUIC
//! with certificates. It keeps no state; the table here is the least that a program on top of it
//! would write, told by gossip and exchanged whole.

pub(super) mod certificates;
mod table;

use std::{net::SocketAddr, ops::Range, sync::Arc, time::Duration};

use memberlist::{
    Memberlist, Options,
    delegate::{CompositeDelegate, VoidDelegate},
    net::NetTransportOptions,
    proto::{EncryptionAlgorithm, MaybeResolvedAddress, SecretKey},
    quic::QuicTransportOptions,
    tokio::{TokioNetTransport, TokioQuicTransport, TokioQuinn, TokioSocketAddrResolver, TokioTcp},
    transport::Transport,
};
use smol_str::SmolStr;
use tokio::runtime::Handle;

use self::table::Table;
use super::{Node, Observer, Setup};
use crate::Failure;

type Void = VoidDelegate<SmolStr, SocketAddr>;
type Delegates =
    CompositeDelegate<SmolStr, SocketAddr, Void, Void, Arc<Table>, Void, Arc<Table>, Void>;

pub(super) async fn start_over_tcp(
    setup: &Setup,
    observer: Observer,
) -> Result<Box<dyn Node>, Failure> {
    let mut transport =
        NetTransportOptions::<SmolStr, TokioSocketAddrResolver, TokioTcp>::new(setup.name().into());
    transport.add_bind_address(setup.address());
    let options = options(setup)
        .with_primary_key(SecretKey::Aes256([7; 32]))
        .with_encryption_algo(EncryptionAlgorithm::default());
    start::<TokioNetTransport<_, _, _>>(setup, observer, transport, options).await
}

pub(super) async fn start_over_quic(
    setup: &Setup,
    observer: Observer,
) -> Result<Box<dyn Node>, Failure> {
    let quinn = certificates::quinn(&setup.home.join(setup.name()))?;
    let mut transport =
        QuicTransportOptions::<SmolStr, TokioSocketAddrResolver, TokioQuinn>::with_stream_layer_options(
            setup.name().into(),
            quinn,
        );
    transport.add_bind_address(setup.address());
    start::<TokioQuicTransport<_, _, _>>(setup, observer, transport, options(setup)).await
}

fn options(setup: &Setup) -> Options {
    let mut options = Options::lan();
    if setup.system.aligned {
        options = options
            .with_gossip_interval(Duration::from_millis(200))
            .with_gossip_nodes(2)
            .with_probe_interval(Duration::from_secs(1))
            .with_probe_timeout(Duration::from_millis(500))
            .with_suspicion_mult(3)
            .with_push_pull_interval(Duration::from_secs(10));
    }
    if setup.quiet {
        // Zero switches the first two off.
        options = options
            .with_gossip_interval(Duration::ZERO)
            .with_probe_interval(Duration::ZERO)
            .with_push_pull_interval(Duration::from_secs(1));
    }
    options
}

async fn start<T>(
    setup: &Setup,
    observer: Observer,
    transport: T::Options,
    options: Options,
) -> Result<Box<dyn Node>, Failure>
where
    T: Transport<Id = SmolStr, ResolvedAddress = SocketAddr>,
{
    let table = Arc::new(Table::new(observer, options.retransmit_mult()));
    let delegates = CompositeDelegate::<SmolStr, SocketAddr>::new()
        .with_event_delegate(Arc::clone(&table))
        .with_node_delegate(Arc::clone(&table));
    let member = Memberlist::<T, Delegates>::with_delegate(delegates, transport, options)
        .await
        .map_err(|error| error.to_string())?;
    if let Some(seed) = setup.seed() {
        member
            .join(MaybeResolvedAddress::Resolved(seed))
            .await
            .map_err(|error| error.to_string())?;
    }
    Ok(Box::new(Started {
        member,
        table,
        runtime: Handle::current(),
    }))
}

struct Started<T: Transport<Id = SmolStr, ResolvedAddress = SocketAddr>> {
    member: Memberlist<T, Delegates>,
    table: Arc<Table>,
    runtime: Handle,
}

impl<T: Transport<Id = SmolStr, ResolvedAddress = SocketAddr>> Node for Started<T> {
    fn sees(&self) -> usize {
        self.runtime.block_on(self.member.num_online_members())
    }

    fn write(&self, updates: Range<u64>) {
        self.runtime.block_on(self.table.write(updates));
    }

    fn load(&self, updates: Range<u64>, changed: u64) {
        self.table.load(updates, changed);
    }

    fn holds(&self) -> usize {
        self.table.len()
    }
}
