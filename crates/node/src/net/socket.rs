//! The UDP socket, which serves as both client and server.

use std::{
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, RwLock,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker, ready},
    time::Duration,
};

use phalanx_proto::{Error, types::error::OneLine};
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use tokio::io::Interest;

use crate::{
    net::shaper::{self, Shapers},
    util::sync::{lock, read, write},
};

/// The size of the socket's buffers, which must hold a burst of handshakes or relayed updates. The
/// system may cap it lower (`net.core.rmem_max`).
const SOCKET_BUFFER_LEN: usize = 4 * 1024 * 1024;
/// Linux reports twice what applications may fill, since it counts its own overhead (socket(7)).
const REPORTED_SIZE_FACTOR: usize = if cfg!(target_os = "linux") { 2 } else { 1 };
/// Whether one system call receives a batch of packets.
const RECEIVES_BATCHES: bool = cfg!(any(target_os = "linux", target_os = "android"));
/// The usual limit of packets per system call. quinn offers 32 buffers, and each that was ever used
/// stays resident.
const BATCH_LEN: usize = 4;
/// Full batches in a row, after which their size doubles. quinn yields after a batch or two, so on
/// a busy runtime small ones would leave packets waiting for seconds.
const BATCHES_PER_DOUBLING: usize = 6;
/// Enough for all of quinn's buffers.
const DOUBLINGS_MAX: usize = 3;
/// The smallest frame that is sent with segmentation offload. quinn gives every connection that
/// sends while offload is on a buffer of ten packets, and never shrinks it.
const OFFLOAD_LEN_MIN: usize = 8 * 1024;
/// Packet headers add at most a frame's length divided by this number.
const HEADER_MARGIN_DIVISOR: usize = 16;
/// The delay before the socket is read again after an error.
const RECEIVE_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The node's UDP socket. Unlike quinn's own, it can be closed before connections have drained, and
/// a receive error neither ends the endpoint nor causes a busy loop.
pub(crate) struct ClosableSocket {
    /// Only borrowed for one system call, and never shared: another owner would keep the port in
    /// use after `close`.
    inner: RwLock<Option<OpenSocket>>,
    writers: Arc<Writers>,
    address: SocketAddr,
    /// After an error, when to try again.
    retry_timer: Mutex<Option<Pin<Box<tokio::time::Sleep>>>>,
    errors: AtomicU64,
    /// The bytes still to be sent with segmentation offload.
    offload_bytes: AtomicUsize,
    /// The full batches received in a row since the socket was last drained.
    full_batches: AtomicUsize,
    pub(super) shapers: Arc<Shapers>,
}

struct OpenSocket {
    io: tokio::net::UdpSocket,
    state: UdpSocketState,
}

impl OpenSocket {
    fn receive(&self, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> io::Result<usize> {
        self.state.recv((&self.io).into(), bufs, meta)
    }
}

impl ClosableSocket {
    pub(crate) fn bind(address: SocketAddr) -> Result<Arc<Self>, Error> {
        match Self::open(address) {
            Ok(socket) => Ok(Arc::new(socket)),
            Err(source) => Err(bind_error(address, source)),
        }
    }

    fn open(address: SocketAddr) -> io::Result<Self> {
        let domain = socket2::Domain::for_address(address);
        let protocol = Some(socket2::Protocol::UDP);
        let socket = socket2::Socket::new(domain, socket2::Type::DGRAM, protocol)?;
        if address.is_ipv6() {
            let _ = socket.set_only_v6(false); // `::` serves both families on every system
        }

        // As large as the system allows: small ones only cost speed in a burst.
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_LEN);
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER_LEN);

        let bytes = match socket.recv_buffer_size() {
            Ok(reported) => reported / REPORTED_SIZE_FACTOR,
            Err(_) => SOCKET_BUFFER_LEN,
        };
        if bytes < SOCKET_BUFFER_LEN / 2 {
            tracing::info!(
                target: "phalanx::net::socket",
                bytes,
                wanted = SOCKET_BUFFER_LEN,
                "the system gives the socket a small receive buffer; a burst may overflow it (net.core.rmem_max)"
            );
        }

        socket.bind(&address.into())?;
        Self::adopt(socket.into())
    }

    /// Takes over a bound socket.
    pub(super) fn adopt(socket: std::net::UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let state = UdpSocketState::new((&socket).into())?;
        let address = socket.local_addr()?;
        let io = tokio::net::UdpSocket::from_std(socket)?;

        Ok(Self {
            inner: RwLock::new(Some(OpenSocket { io, state })),
            writers: Arc::default(),
            address,
            retry_timer: Mutex::default(),
            errors: AtomicU64::new(0),
            offload_bytes: AtomicUsize::new(0),
            full_batches: AtomicUsize::new(0),
            shapers: Arc::default(),
        })
    }

    /// Frees the port immediately. Later packets from quinn are dropped.
    pub(crate) fn close(&self) {
        *write(&self.inner) = None;
        self.writers.wake_by_ref();
    }

    /// Turns segmentation offload on for a large frame, with a margin for packet headers.
    pub(crate) fn expect_frame(&self, len: usize) {
        if len < OFFLOAD_LEN_MIN {
            return;
        }

        let len_with_headers = len + len / HEADER_MARGIN_DIVISOR;
        let add = |pending_bytes: usize| {
            let total = pending_bytes + len_with_headers;
            Some(total.min(SOCKET_BUFFER_LEN))
        };
        let _ = self.offload_bytes.try_update(Relaxed, Relaxed, add); // never fails
    }

    pub(crate) fn errors(&self) -> u64 {
        self.errors.load(Relaxed)
    }

    /// Receives a batch of packets. `receive` makes the system call, so that tests can inject
    /// another system's errors.
    fn poll_batch(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
        mut receive: impl FnMut(
            &OpenSocket,
            &mut [IoSliceMut<'_>],
            &mut [RecvMeta],
        ) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let mut retry_timer = lock(&self.retry_timer);
        if let Some(sleep) = retry_timer.as_mut() {
            ready!(sleep.as_mut().poll(cx));
            *retry_timer = None;
        }

        // The batch grows while consecutive batches come back full. The count is cleared here, and
        // stored again only after another full batch.
        let full_batches = self.full_batches.swap(0, Relaxed);
        let doublings = (full_batches / BATCHES_PER_DOUBLING).min(DOUBLINGS_MAX);
        let grown_batch_len = BATCH_LEN << doublings;
        let batch_len = bufs.len().min(grown_batch_len);
        let bufs = &mut bufs[..batch_len];
        let meta = &mut meta[..batch_len];

        loop {
            let guard = read(&self.inner);
            let Some(socket) = &*guard else {
                return Poll::Pending; // the socket is closed
            };
            ready!(socket.io.poll_recv_ready(cx))?;

            // The closure returns `WouldBlock` to make tokio clear the socket's readiness.
            // A partial batch means that the socket is drained, which saves a system call.
            let mut received = None;
            let result = socket.io.try_io(Interest::READABLE, || {
                let count = receive(socket, bufs, meta)?;
                received = Some(count);
                let is_drained = RECEIVES_BATCHES && count < bufs.len();
                if is_drained {
                    Err(io::ErrorKind::WouldBlock.into())
                } else {
                    Ok(())
                }
            });
            drop(guard); // a log subscriber may stop the node

            if let Some(count) = received {
                if count == batch_len {
                    let full_batches = full_batches.saturating_add(1);
                    self.full_batches.store(full_batches, Relaxed);
                }
                return Poll::Ready(Ok(count));
            }

            match result {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Windows reports in this way that an earlier packet met a closed port. The socket
                // is sound, and a pause would let one dead peer delay the packets of all others.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
                Err(error) => {
                    // quinn would end the endpoint, and with it every connection.
                    self.count_receive_error(&error);

                    let mut sleep = Box::pin(tokio::time::sleep(RECEIVE_RETRY_DELAY));
                    let poll = sleep.as_mut().poll(cx);
                    if poll.is_pending() {
                        *retry_timer = Some(sleep);
                        return Poll::Pending;
                    }
                }
            }
        }
    }

    /// Counts an error, and logs the first.
    fn count_receive_error(&self, error: &io::Error) {
        let earlier_errors = self.errors.fetch_add(1, Relaxed);
        if earlier_errors == 0 {
            tracing::warn!(
                target: "phalanx::net::socket",
                error = %OneLine(error),
                advice = "check the memory and the network interfaces",
                "the socket fails to receive; trying again every 10 ms"
            );
        }
    }
}

fn bind_error(address: SocketAddr, source: io::Error) -> Error {
    let remedy = match source.kind() {
        io::ErrorKind::AddrInUse => "stop the process that uses it, or take another port",
        io::ErrorKind::PermissionDenied => "take a port above 1023, or give the process the right",
        io::ErrorKind::AddrNotAvailable => "take an address that this machine has",
        _ => "check address and port",
    };

    Error::Bind {
        address,
        source,
        remedy: remedy.into(),
    }
}

impl fmt::Debug for ClosableSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket({})", self.address)
    }
}

impl AsyncUdpSocket for ClosableSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller {
            socket: self,
            shaper_delay: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(socket) = &*read(&self.inner) else {
            return Ok(()); // the socket is closed, so the packet is dropped
        };

        let len = transmit.contents.len();
        let may_send = self.shapers.try_pass(transmit.destination, len);
        if !may_send {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        // `None` skips the store in the usual case, in which offload is off.
        let subtract = |bytes: usize| match bytes {
            0 => None,
            _ => Some(bytes.saturating_sub(len)),
        };
        let _ = self.offload_bytes.try_update(Relaxed, Relaxed, subtract);

        // Some paths drop packets with ECN marks, and quinn stops marking only after an ack (RFC
        // 9000 §13.4.2).
        let unmarked = Transmit {
            ecn: None,
            ..*transmit
        };
        socket.io.try_io(Interest::WRITABLE, || {
            socket.state.send((&socket.io).into(), &unmarked)
        })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.poll_batch(cx, bufs, meta, OpenSocket::receive)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        // Offload stays off while any peer is shaped: its policer (see `shaper`) would get a burst
        // of ten packets.
        if self.offload_bytes.load(Relaxed) == 0 || self.shapers.is_active() {
            return 1;
        }

        read(&self.inner)
            .as_ref()
            .map_or(1, |socket| socket.state.max_gso_segments())
    }

    fn max_receive_segments(&self) -> usize {
        read(&self.inner)
            .as_ref()
            .map_or(1, |socket| socket.state.gro_segments())
    }

    fn may_fragment(&self) -> bool {
        match &*read(&self.inner) {
            Some(socket) => socket.state.may_fragment(),
            None => true, // the socket is closed
        }
    }
}

/// The tasks that wait until the socket accepts another packet, one for each connection at most.
/// tokio remembers a single waker for a socket, so this one wakes them all.
#[derive(Default)]
struct Writers(Mutex<Vec<Waker>>);

impl Writers {
    fn add(&self, waker: &Waker) {
        let mut waiting = lock(&self.0);
        if !waiting.iter().any(|other| other.will_wake(waker)) {
            waiting.push(waker.clone());
        }
    }
}

impl Wake for Writers {
    fn wake(self: Arc<Self>) {
        let waiting = std::mem::take(&mut *lock(&self.0));
        for waker in waiting {
            waker.wake();
        }
    }
}

/// Waits until the socket accepts another packet or is closed. If a shaper has delayed a packet,
/// waits for the end of that delay first.
#[derive(Debug)]
struct Poller {
    socket: Arc<ClosableSocket>,
    /// The wait that a shaper has imposed.
    shaper_delay: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(until) = shaper::take_delayed_until() {
            self.shaper_delay = Some(Box::pin(tokio::time::sleep_until(until)));
        }
        if let Some(delay) = &mut self.shaper_delay {
            ready!(delay.as_mut().poll(cx));
            self.shaper_delay = None;
        }

        let Some(socket) = &*read(&self.socket.inner) else {
            return Poll::Ready(Ok(()));
        };

        // Fast path, which registers no waker.
        let is_writable = socket.io.try_io(Interest::WRITABLE, || Ok(())).is_ok();
        if is_writable {
            return Poll::Ready(Ok(()));
        }

        self.socket.writers.add(cx.waker());
        let wake_all = Waker::from(Arc::clone(&self.socket.writers));
        socket
            .io
            .poll_send_ready(&mut Context::from_waker(&wake_all))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

    use super::*;

    #[tokio::test]
    async fn a_closed_socket_frees_its_port_while_a_task_waits_to_write() {
        let socket = ClosableSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = socket.address;
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let mut poller = Arc::clone(&socket).create_io_poller();

        assert!(
            poller.as_mut().poll_writable(&mut cx).is_pending(),
            "the runtime has not polled the socket yet"
        );

        socket.close();
        std::net::UdpSocket::bind(address).unwrap();
        assert!(poller.as_mut().poll_writable(&mut cx).is_ready());
    }

    #[tokio::test]
    async fn every_waiting_writer_is_woken_when_the_socket_takes_packets_or_is_closed() {
        for is_closed in [false, true] {
            let socket = ClosableSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0).into()).unwrap();
            let mut writers = FuturesUnordered::new(); // polls only the futures that were woken
            for _ in 0..3 {
                let mut poller = Arc::clone(&socket).create_io_poller();
                let writer = std::future::poll_fn(move |cx| poller.as_mut().poll_writable(cx));
                writers.push(writer);
            }

            assert!(
                writers.next().now_or_never().is_none(),
                "the runtime has not polled the socket yet"
            );

            if is_closed {
                socket.close();
            }

            let woken_count = tokio::time::timeout(Duration::from_secs(30), writers.count()).await;
            assert_eq!(woken_count, Ok(3));
        }
    }

    /// Receives a packet on a socket whose first three receives fail. Returns the counted errors
    /// and the total delay.
    async fn receive_after_errors(kind: io::ErrorKind) -> (u64, Duration) {
        let socket = ClosableSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let sender = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0)).unwrap();
        sender.send_to(b"packet", socket.address).unwrap();

        let mut buffer = [0; 6];
        let mut errors = std::iter::repeat_n(kind, 3);
        let started_at = crate::util::clock::monotonic();
        let received = std::future::poll_fn(|cx| {
            let bufs = &mut [IoSliceMut::new(&mut buffer)];
            let meta = &mut [RecvMeta::default()];
            socket.poll_batch(cx, bufs, meta, |inner, bufs, meta| match errors.next() {
                Some(kind) => Err(kind.into()),
                None => inner.receive(bufs, meta),
            })
        });

        assert_eq!(received.await.unwrap(), 1);
        assert_eq!(&buffer, b"packet");
        (socket.errors(), started_at.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_reset_from_a_closed_port_is_no_error_and_delays_no_packet() {
        assert_eq!(
            receive_after_errors(io::ErrorKind::ConnectionReset).await,
            (0, Duration::ZERO)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn any_other_receive_error_is_counted_and_retried_after_a_delay() {
        assert_eq!(
            receive_after_errors(io::ErrorKind::OutOfMemory).await,
            (3, Duration::from_millis(30))
        );
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn receive_batches_grow_only_during_a_backlog() {
        let socket = ClosableSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let sender = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut buffers = [[0; 8]; 32];
        let mut meta = [RecvMeta::default(); 32];
        let mut bufs = buffers.each_mut().map(|buffer| IoSliceMut::new(buffer));
        // Each case has the number of waiting packets, and the largest batch that they cause.
        let smaller_batch_lens = [BATCH_LEN, 2 * BATCH_LEN, 4 * BATCH_LEN];
        let packets_until_largest_batch =
            BATCHES_PER_DOUBLING * smaller_batch_lens.iter().sum::<usize>();
        let cases = [
            (packets_until_largest_batch + 40, 32),
            (70, 8),
            (20, BATCH_LEN),
        ];

        for (packets, largest) in cases {
            for _ in 0..packets {
                sender.send_to(b"packet", socket.address).unwrap();
            }

            let mut batches = Vec::new();
            while batches.iter().sum::<usize>() < packets {
                let batch = std::future::poll_fn(|cx| socket.poll_recv(cx, &mut bufs, &mut meta));
                batches.push(batch.await.unwrap());
            }

            assert_eq!(batches.iter().max(), Some(&largest), "{batches:?}");
        }
    }

    #[tokio::test]
    async fn segmentation_offload_is_on_only_until_large_frames_are_sent() {
        let socket = ClosableSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let segments = read(&socket.inner)
            .as_ref()
            .unwrap()
            .state
            .max_gso_segments();
        let mut poller = Arc::clone(&socket).create_io_poller();

        socket.expect_frame(OFFLOAD_LEN_MIN - 1);
        assert_eq!(socket.max_transmit_segments(), 1);

        socket.expect_frame(OFFLOAD_LEN_MIN);
        assert_eq!(socket.max_transmit_segments(), segments);

        // Eight packets hold the frame, and a ninth uses up the margin for headers.
        let destination = socket.address;
        let contents = &[0; OFFLOAD_LEN_MIN / 8];
        for _ in 0..9 {
            std::future::poll_fn(|cx| poller.as_mut().poll_writable(cx))
                .await
                .unwrap();
            let packet = Transmit {
                destination,
                ecn: None,
                contents,
                segment_size: None,
                src_ip: None,
            };
            socket.try_send(&packet).unwrap();
        }

        assert_eq!(socket.max_transmit_segments(), 1);
    }
}
