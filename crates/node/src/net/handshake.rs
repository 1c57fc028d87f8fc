//! Runs TLS handshakes so that no task of the runtime waits for a key in a signing device, such as
//! an HSM.
//!
//! rustls signs synchronously, inside the future that drives a quinn connection. With a key in a
//! device, that future is therefore polled on the blocking pool until the handshake ends. The
//! future that awaits the handshake is polled with it, since both take the connection's lock. With
//! a key in memory, quinn runs as usual.

use std::{
    cell::Cell,
    io,
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::{Duration, Instant},
};

use phalanx_proto::wire::limits::HANDSHAKE_TIMEOUT;
use quinn::{
    AsyncTimer, AsyncUdpSocket, ConnectError, Connection, ConnectionError, Endpoint, Incoming,
    Runtime, TokioRuntime,
};
use tokio::{
    sync::{Notify, oneshot},
    time::{error::Elapsed, timeout},
};

use crate::{
    net::{Shared, client_hello::HelloGate, far_dials::is_short_timeout},
    util::{
        process::Process,
        task::{BoxedTask, boxed, spawn_blocking},
    },
};

/// The outer error is a timeout; the inner one is a failure of the connection.
type HandshakeResult = Result<Result<Connection, ConnectionError>, Elapsed>;

tokio::task_local! {
    /// While set, receives the future that quinn wants to spawn.
    static INTERCEPTED: Cell<Option<BoxedTask>>;
}

/// Completes an incoming handshake.
pub(super) async fn accept(shared: &Shared, incoming: Incoming) -> HandshakeResult {
    let configs = shared.sessions.configs();
    let expects_long_rtt = shared
        .far_dials
        .expects_long_rtt(incoming.remote_address(), HANDSHAKE_TIMEOUT);
    let config = if expects_long_rtt {
        Arc::clone(&configs.far_server)
    } else {
        Arc::clone(&configs.server)
    };

    let Some(device) = shared.tls.device() else {
        let handshake = async {
            let connecting = incoming.accept_with(config)?;
            connecting.await
        };
        return timeout(HANDSHAKE_TIMEOUT, handshake).await;
    };

    let mut config = Arc::unwrap_or_clone(config);
    let (gate, mut refusals) = HelloGate::new(Arc::clone(&config.crypto), device);
    config.crypto = Arc::clone(&gate) as _;
    let (connecting, driver) = intercept(|| incoming.accept_with(Arc::new(config)));
    gate.open();

    let handshake = async move {
        let connecting = connecting?;
        tokio::select! {
            biased;
            connected = connecting => connected,
            Some(error) = refusals.recv() => Err(error.into()),
        }
    };
    complete(driver, timeout(HANDSHAKE_TIMEOUT, handshake)).await
}

/// Begins an outgoing handshake, which the peer has to answer within `answer_timeout`.
pub(super) fn connect(
    shared: &Shared,
    endpoint: &Endpoint,
    address: SocketAddr,
    answer_timeout: Duration,
) -> Result<impl Future<Output = HandshakeResult> + use<>, ConnectError> {
    let configs = shared.sessions.configs();

    let config = if shared.far_dials.expects_long_rtt(address, answer_timeout) {
        &configs.far_client
    } else if is_short_timeout(answer_timeout) {
        &configs.reconnect_client
    } else {
        &configs.client
    };

    let server_name = shared.sessions.server_name(address);
    let start = || endpoint.connect_with(config.clone(), address, &server_name);
    let (connecting, driver) = if shared.tls.device().is_some() {
        intercept(start)
    } else {
        (start(), None)
    };

    let mut connecting = connecting?;
    let handshake = async move {
        // Only the timeout matters here: the second wait reports any other error.
        let _ = timeout(answer_timeout, connecting.handshake_data()).await?;
        timeout(HANDSHAKE_TIMEOUT, connecting).await
    };
    Ok(complete(driver, handshake))
}

/// Creates a connection and takes the future that drives it.
fn intercept<R>(create: impl FnOnce() -> R) -> (R, Option<BoxedTask>) {
    INTERCEPTED.sync_scope(Cell::new(None), || {
        let created = create();
        let driver = INTERCEPTED.with(Cell::take);
        (created, driver)
    })
}

/// Awaits a handshake; on the blocking pool if its `driver` was intercepted.
async fn complete(
    driver: Option<BoxedTask>,
    handshake: impl Future<Output = HandshakeResult> + Send + 'static,
) -> HandshakeResult {
    let Some(driver) = driver else {
        return handshake.await;
    };

    let (mut sender, receiver) = oneshot::channel();
    let handshake = Box::pin(async move {
        tokio::select! {
            biased;
            result = handshake => {
                let _ = sender.send(result); // the caller may be gone
            }
            () = sender.closed() => {} // dropping the handshake closes the connection
        }
    });

    // Like quinn's own task, it ends when the connection has drained.
    TokioRuntime.spawn(boxed(drive(driver, handshake)));
    match receiver.await {
        Ok(result) => result,
        Err(_) => Ok(Err(ConnectionError::LocallyClosed)), // the task has ended without a result
    }
}

/// Drives a connection: on the blocking pool during its handshake, then as an ordinary task.
async fn drive(mut driver: BoxedTask, mut handshake: BoxedTask) {
    let wake_signal = Arc::new(WakeSignal::default());
    loop {
        let waker = Waker::from(Arc::clone(&wake_signal));
        let polled = spawn_blocking(move || {
            let mut cx = Context::from_waker(&waker);
            // Poll the driver first, so that time spent signing does not count as the peer's
            // silence.
            let driver = poll_once(driver, &mut cx);
            let handshake = poll_once(handshake, &mut cx);
            (driver, handshake)
        });

        let Ok(still_pending) = polled.await else {
            return; // the poll has panicked, or the runtime is shutting down
        };
        match still_pending {
            (Some(pending_driver), Some(pending_handshake)) => {
                driver = pending_driver;
                handshake = pending_handshake;
            }
            // The handshake is over, so the other future continues as an ordinary task.
            (Some(unfinished), None) | (None, Some(unfinished)) => {
                unfinished.await;
                return;
            }
            (None, None) => return,
        }

        wake_signal.0.notified().await;
    }
}

/// Polls a task, and returns it unless it has finished.
fn poll_once(mut task: BoxedTask, cx: &mut Context<'_>) -> Option<BoxedTask> {
    match task.as_mut().poll(cx) {
        Poll::Ready(()) => None,
        Poll::Pending => Some(task),
    }
}

#[derive(Default)]
struct WakeSignal(Notify);

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// quinn's adapter to tokio, extended by `intercept`.
#[derive(Debug)]
pub(super) struct InterceptingRuntime;

impl Runtime for InterceptingRuntime {
    fn spawn(&self, task: BoxedTask) {
        // `INTERCEPTED` is usually not set. The closure then does not run, and the task stays here.
        let mut task = Some(task);
        let _ = INTERCEPTED.try_with(|slot| slot.set(task.take()));
        if let Some(task) = task {
            TokioRuntime.spawn(Process::current().run_boxed(task));
        }
    }

    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(super::timer::ConnectionTimer::new(deadline))
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
