//! The timer of a QUIC connection. Each ack postpones it, which must not leave a wake-up behind.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Instant,
};

use tokio::time::{Sleep, sleep_until};

use crate::util::clock;

#[derive(Debug)]
pub(super) struct ConnectionTimer(Pin<Box<Sleep>>);

impl ConnectionTimer {
    pub(super) fn new(deadline: Instant) -> Self {
        Self(Box::pin(sleep_until(deadline.into())))
    }
}

impl quinn::AsyncTimer for ConnectionTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        clock::move_timer(self.0.as_mut(), deadline.into());
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), cx)
    }
}
