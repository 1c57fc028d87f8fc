//! One call of a backend's client.
//!
//! A ready client gets its request immediately. So the usual future holds neither the client nor
//! the request, and is cheap to allocate and to move.

use std::task::{Context, Poll, Waker};
use std::{future::poll_fn, pin::Pin};

use http::{Request, Response};
use pin_project_lite::pin_project;
use tower_service::Service;

use super::{BoxError, request_body::RequestBody};

type CallResult<Out> = Result<Response<Out>, BoxError>;

pin_project! {
    #[project = BackendCallProjection]
    pub(super) enum BackendCall<F, Out> {
        Sent { #[pin] answer: F },
        Boxed { answer: Pin<Box<dyn Future<Output = CallResult<Out>> + Send>> },
    }
}

impl<F: Send, Out> BackendCall<F, Out> {
    pub(super) fn start<S>(mut client: S, request: Request<RequestBody>) -> Self
    where
        S: Service<Request<RequestBody>, Response = Response<Out>, Future = F> + Send + 'static,
        S::Error: Into<BoxError>,
        F: Future<Output = Result<Response<Out>, S::Error>>,
    {
        // The waker does nothing. If the client is not ready, the boxed future polls it again with
        // the task's waker.
        let mut context = Context::from_waker(Waker::noop());
        match client.poll_ready(&mut context).map_err(Into::into) {
            Poll::Ready(Ok(())) => Self::Sent {
                answer: client.call(request),
            },
            Poll::Ready(Err(error)) => Self::boxed(async { Err(error) }),
            Poll::Pending => Self::boxed(async move {
                let ready = poll_fn(|cx| client.poll_ready(cx));
                ready.await.map_err(Into::into)?;
                client.call(request).await.map_err(Into::into)
            }),
        }
    }

    pub(super) fn boxed(answer: impl Future<Output = CallResult<Out>> + Send + 'static) -> Self {
        Self::Boxed {
            answer: Box::pin(answer),
        }
    }
}

impl<F, Out, E> Future for BackendCall<F, Out>
where
    F: Future<Output = Result<Response<Out>, E>>,
    E: Into<BoxError>,
{
    type Output = CallResult<Out>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult<Out>> {
        match self.project() {
            BackendCallProjection::Sent { answer } => answer.poll(cx).map_err(Into::into),
            BackendCallProjection::Boxed { answer } => answer.as_mut().poll(cx),
        }
    }
}
