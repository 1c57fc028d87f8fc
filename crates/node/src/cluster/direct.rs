//! The methods of `Cluster` for direct messages between applications. They validate arguments and
//! delegate to the driver.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use phalanx_proto::{
    Error, NodeId,
    internals::ValueInternals,
    types::state::Value,
    util::display,
    wire::{direct, limits},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Cluster, Subscription,
    driver::{DirectMessages, HandlerFuture},
};

/// How long [`Cluster::send`] waits for the peer to accept the message.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// # Direct messages
///
/// A *channel* is a name of 1 to 64 bytes, with one reader per node. A message has at most 1 MiB
/// and is delivered **at most once**: it is never resent if it may have arrived, and the error says
/// whether it may have. Messages can be reordered; to keep an order, await each send.
///
/// Messages share the nodes' connection, which is dialled if needed. Membership and state are sent
/// ahead of messages that are larger than 16 KiB. A transfer may take up to 20 s. Only members can
/// send, and the certificate authenticates the sender.
///
/// A channel queues up to 256 messages and 4 MiB from each peer, and up to 1,024 messages and
/// 16 MiB in total. When the queue is full, senders get
/// [`DirectFault::Busy`](phalanx_proto::DirectFault::Busy).
///
/// At most 64 requests of one channel, and 512 messages of all channels, are in flight to one node.
/// Further calls wait within their time limit. This also holds for a node's messages to itself.
impl Cluster {
    /// Sends a message to an alive or suspected node. Returns once that node has queued it for the
    /// channel's handler, which runs unless it is removed or the process ends first. Use
    /// [`request`](Self::request) to get its result.
    ///
    /// # Errors
    /// - [`Error::Direct`] if the message was not accepted within 10 s. It gives the reason, and
    ///   says whether the message may have arrived.
    /// - [`Error::TooLarge`] if the message has more than 1 MiB.
    /// - [`Error::InvalidChannel`] unless the channel's name has 1 to 64 bytes without control
    ///   characters.
    /// - [`Error::NotRunning`] if the node is not running.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// use futures_util::StreamExt;
    ///
    /// let mut purges = cluster.messages("purge")?;
    /// for member in cluster.members().iter() {
    ///     cluster.send(&member.node_id, "purge", "/images/*").await?; // this node is a member too
    /// }
    /// let message = purges.next().await.expect("the node runs");
    /// assert_eq!((message.from(), &message.bytes()[..]), (&cluster.node_id(), &b"/images/*"[..]));
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub async fn send(
        &self,
        to: &NodeId,
        channel: &str,
        message: impl Into<Bytes>,
    ) -> Result<(), Error> {
        let message = message.into();
        let wants_answer = false;
        self.deliver(to, channel, wants_answer, message, SEND_TIMEOUT)
            .await?;
        Ok(())
    }

    /// Sends a message and waits up to `timeout` for the handler's answer.
    ///
    /// Dropping the future cancels the request, unless the handler has already been called.
    ///
    /// # Errors
    /// Fails like [`send`](Self::send), with `timeout` as the time limit, and also if the handler
    /// fails. A retry is safe unless
    /// [`DirectFault::may_have_arrived`](phalanx_proto::DirectFault::may_have_arrived) returns
    /// true.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// # let node = cluster.node_id();
    /// use std::time::Duration;
    /// use phalanx::{DirectFault, Error};
    ///
    /// cluster.on_message("uptime", |from, _| async move { Ok(format!("{from}, I am up")) })?;
    /// let answer = cluster.request(&node, "uptime", "", Duration::from_secs(1)).await?;
    /// assert_eq!(answer, "lb-1, I am up");
    /// match cluster.request(&node, "downtime", "", Duration::from_secs(1)).await {
    ///     Err(Error::Direct { fault: DirectFault::NoHandler, .. }) => {}
    ///     other => panic!("{other:?}"),
    /// }
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub async fn request(
        &self,
        to: &NodeId,
        channel: &str,
        message: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        let message = message.into();
        let wants_answer = true;
        self.deliver(to, channel, wants_answer, message, timeout)
            .await
    }

    /// Serialises a value, and sends it to an [`on_value`](Self::on_value) handler as
    /// [`send`](Self::send) does.
    ///
    /// # Errors
    /// Fails like [`send`](Self::send) and [`Value::encode`], whose limit is 256 KiB.
    pub async fn send_value(
        &self,
        to: &NodeId,
        channel: &str,
        value: &(impl Serialize + ?Sized),
    ) -> Result<(), Error> {
        let value = Value::encode(value)?.into_bytes();
        self.send(to, channel, value).await
    }

    /// Serialises a value, sends it as a [`request`](Self::request), and decodes the answer.
    ///
    /// # Errors
    /// Fails like [`request`](Self::request) and [`Value::encode`]. Returns [`Error::Decode`] or
    /// [`Error::MalformedValue`] if the answer is not an `A`.
    ///
    /// # Examples
    /// See [`on_value`](Self::on_value).
    pub async fn request_value<A: DeserializeOwned>(
        &self,
        to: &NodeId,
        channel: &str,
        value: &(impl Serialize + ?Sized),
        timeout: Duration,
    ) -> Result<A, Error> {
        let value = Value::encode(value)?.into_bytes();
        let answer = self.request(to, channel, value, timeout).await?;
        Value::from_bytes(answer)?.decode()
    }

    /// Calls `handler` with the sender and payload of each message on a channel. Its answer or
    /// error text is returned to a [`request`](Self::request), and discarded for a
    /// [`send`](Self::send).
    ///
    /// Up to 64 of its futures run at a time, on a dedicated thread and runtime, so blocking or
    /// panicking affects only this channel. The handler lasts across restarts, until
    /// [`Subscription::unsubscribe`].
    ///
    /// # Errors
    /// - [`Error::HandlerExists`] if the channel has a reader.
    /// - [`Error::InvalidChannel`] unless the channel's name has 1 to 64 bytes without control
    ///   characters.
    /// - [`Error::System`] if no thread can be spawned.
    ///
    /// # Examples
    /// See [`request`](Self::request).
    pub fn on_message<F, A>(
        &self,
        channel: &str,
        handler: impl Fn(NodeId, Bytes) -> F + Send + Sync + 'static,
    ) -> Result<Subscription, Error>
    where
        F: Future<Output = Result<A, Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
        A: Into<Bytes>,
    {
        check_channel(channel)?;

        let handler = Arc::new(handler);
        let boxed_handler = Box::new(move |from, bytes| -> HandlerFuture {
            // The handler is called inside the future, so that a panic before its first await is
            // contained too.
            let handler = Arc::clone(&handler);
            Box::pin(async move { handler(from, bytes).await.map(Into::into) })
        });

        self.driver().handle_channel(channel, boxed_handler)
    }

    /// Registers a handler as [`on_message`](Self::on_message) does, but decodes each message and
    /// serialises each answer. A message that cannot be decoded never reaches the handler, and
    /// fails the sender's request.
    ///
    /// # Errors
    /// Fails like [`on_message`](Self::on_message).
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// # let node = cluster.node_id();
    /// use std::time::Duration;
    ///
    /// cluster.on_value("sum", |_, numbers: Vec<u64>| async move { Ok(numbers.iter().sum::<u64>()) })?;
    /// let sum: u64 = cluster.request_value(&node, "sum", &[1, 2, 3], Duration::from_secs(1)).await?;
    /// assert_eq!(sum, 6);
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn on_value<V, F, A>(
        &self,
        channel: &str,
        handler: impl Fn(NodeId, V) -> F + Send + Sync + 'static,
    ) -> Result<Subscription, Error>
    where
        V: DeserializeOwned + Send,
        F: Future<Output = Result<A, Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
        A: Serialize + Send,
    {
        let handler = Arc::new(handler);
        self.on_message(channel, move |from, bytes| {
            let handler = Arc::clone(&handler);
            async move {
                let value = Value::from_bytes(bytes)?.decode()?;
                let answer = handler(from, value).await?;
                let encoded = Value::encode(&answer)?;
                Ok(encoded.into_bytes())
            }
        })
    }

    /// Returns a stream of a channel's messages in order of arrival. Unlike
    /// [`on_message`](Self::on_message), it needs no thread.
    ///
    /// The stream lasts across restarts, and ends when the last handle is dropped.
    ///
    /// # Errors
    /// - [`Error::HandlerExists`] if the channel has a reader.
    /// - [`Error::InvalidChannel`] unless the channel's name has 1 to 64 bytes without control
    ///   characters.
    ///
    /// # Examples
    /// See [`send`](Self::send).
    pub fn messages(&self, channel: &str) -> Result<DirectMessages, Error> {
        check_channel(channel)?;
        self.driver().read_channel(channel)
    }

    async fn deliver(
        &self,
        to: &NodeId,
        channel: &str,
        wants_answer: bool,
        message: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        check_channel(channel)?;

        let head = direct::Head {
            channel: channel.into(),
            wants_answer,
        };
        self.driver().deliver(to, head, message, timeout).await
    }
}

fn check_channel(name: &str) -> Result<(), Error> {
    if direct::is_channel(name) {
        return Ok(());
    }

    Err(Error::InvalidChannel {
        name: display::truncated(name, limits::CHANNEL_LEN_MAX),
    })
}
