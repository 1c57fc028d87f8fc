//! The attempts of one request at up to three backends: which backend gets it, in what form, and
//! whether it may be repeated.

use std::{error::Error, fmt::Display, sync::Arc};

use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Method, Response, StatusCode, Uri, request::Parts};
use http_body::Body;

use super::outcome::{OpenResponse, PendingAttempt, grpc_server_error};
use super::{
    BoxError,
    body::PoolBody,
    failure::{AttemptFailure, is_refused_stream},
    head_copy::HeadCopy,
};
use crate::lb::pool::{NoBackend, Pool, Upstream};
use crate::lb::pool::{client_cache::ClientCache, error_chain::causes, slot::Slot};

const ATTEMPTS_MAX: usize = 3;

pub(super) struct Attempts {
    head_copy: HeadCopy,
    scheme: Scheme,
    /// The hash of the request's key.
    key: Option<u64>,
    /// Whether the first attempt has met a GOAWAY, which must not move a key to another backend.
    may_reuse_backend: bool,
    pub(super) failures: Vec<(Upstream, AttemptFailure)>,
    /// The backends that have answered with a status after which the request was repeated.
    rejected_by: Vec<(Upstream, Arc<ClientCache>)>,
}

impl Attempts {
    pub(super) fn new(head: &Parts, scheme: Scheme, key: Option<u64>) -> Self {
        Self {
            head_copy: HeadCopy::new(head),
            scheme,
            key,
            may_reuse_backend: false,
            failures: Vec::new(),
            rejected_by: Vec::new(),
        }
    }

    /// Picks a backend that has not failed the request. If there is none, a backend that has
    /// accepted a connection may get another attempt.
    pub(super) fn pick(&self, pool: &Pool) -> Result<PendingAttempt, NoBackend> {
        let backends = &pool.backend_set;
        let is_untried = |slot: &Slot| self.may_reuse_backend || self.is_untried(slot);
        if let Ok(picked) = backends.pick(pool.options, self.key, &is_untried) {
            return Ok(PendingAttempt::new(picked));
        }

        let has_connected = |slot: &Slot| self.has_connected_to(slot);
        let picked = backends.pick(pool.options, self.key, &has_connected)?;
        Ok(PendingAttempt::new(picked))
    }

    /// Picks another backend for a request to which the `current` attempt has an unwanted answer;
    /// `None` if the request may not be repeated, or no untried backend is left.
    pub(super) fn pick_after_status(
        &mut self,
        pool: &Pool,
        current: &PendingAttempt,
    ) -> Option<PendingAttempt> {
        let slot = current.picked().slot();
        let backend = (slot.upstream.clone(), Arc::clone(&slot.clients));
        self.rejected_by.push(backend);
        self.may_reuse_backend = false;
        if !self.is_idempotent() || self.count() >= ATTEMPTS_MAX {
            return None;
        }

        let is_untried = |slot: &Slot| self.is_untried(slot);
        let picked = pool.backend_set.pick(pool.options, self.key, &is_untried);
        picked.ok().map(PendingAttempt::new)
    }

    /// Tells the backends of a request that may be repeated which of them has served it.
    pub(super) fn on_served(&self, attempt: &PendingAttempt) {
        if !self.is_idempotent() {
            return;
        }

        attempt.picked().slot().clients.rejections.on_served();
        for (_, clients) in &self.rejected_by {
            clients.rejections.on_served_elsewhere();
        }
    }

    /// Replaces the `first` pick of a request that has only one chance, if that backend rejects
    /// many requests and a sound one is left. A key keeps its backend.
    pub(super) fn avoid_rejections(&self, pool: &Pool, first: PendingAttempt) -> PendingAttempt {
        let is_avoided = |slot: &Slot| slot.clients.rejections.is_avoided();
        if self.is_idempotent() || self.key.is_some() || !is_avoided(first.picked().slot()) {
            return first;
        }

        let is_sound = |slot: &Slot| {
            let is_failing = slot.is_kept_by_floor || slot.counter.consecutive_errors.is_failing();
            !is_failing && !is_avoided(slot)
        };
        let Ok(other) = pool.backend_set.pick(pool.options, self.key, &is_sound) else {
            return first;
        };

        drop(first.end()); // nothing was sent, so there is nothing to report
        PendingAttempt::new(other)
    }

    /// The number of attempts that have ended.
    const fn count(&self) -> usize {
        self.failures.len() + self.rejected_by.len()
    }

    fn is_untried(&self, slot: &Slot) -> bool {
        let mut rejected_by = self.rejected_by.iter();
        self.failure_at(slot).is_none()
            && !rejected_by.any(|(upstream, _)| is_same_backend(upstream, slot))
    }

    /// Whether the last failed attempt at a backend had a connection.
    fn has_connected_to(&self, slot: &Slot) -> bool {
        matches!(
            self.failure_at(slot),
            Some(AttemptFailure::Unprocessed | AttemptFailure::MaybeProcessed)
        )
    }

    /// The last failure of this request at a backend.
    fn failure_at(&self, slot: &Slot) -> Option<AttemptFailure> {
        let (_, failure) = self
            .failures
            .iter()
            .rfind(|(upstream, _)| is_same_backend(upstream, slot))?;
        Some(*failure)
    }

    /// The head for an attempt: the `original` or else its copy, with the backend's address in the
    /// URI.
    pub(super) fn head_for(
        &self,
        attempt: &PendingAttempt,
        original: Option<Parts>,
    ) -> Result<Parts, BoxError> {
        let mut head = match original {
            Some(head) => head,
            None => self.head_copy.restore()?,
        };

        let picked = attempt.picked();
        let authority = picked
            .authority()
            .ok_or_else(|| format!("no URI can have the address {}", picked.address()))?;

        let root_path = || PathAndQuery::from_static("/");
        let mut uri = std::mem::take(&mut head.uri).into_parts();
        uri.scheme = Some(self.scheme.clone());
        uri.authority = Some(authority.clone());
        uri.path_and_query.get_or_insert_with(root_path);
        head.uri = Uri::from_parts(uri)?;

        Ok(head)
    }

    /// Reports a failed attempt. Returns whether another may follow, if the body is still
    /// available.
    pub(super) fn on_failure(
        &mut self,
        attempt: PendingAttempt,
        failure: AttemptFailure,
        error: &(dyn Error + 'static),
    ) -> bool {
        let root_cause = causes(error).last().unwrap_or(error);
        attempt.report(failure, root_cause);
        let picked = attempt.end();

        let is_first_keyed_attempt = self.key.is_some() && self.count() == 0;
        self.may_reuse_backend = is_first_keyed_attempt && causes(error).any(is_refused_stream);

        // A request that may have arrived is repeated only once, so that one that crashes its
        // backend does not reach all of them (RFC 9110, 9.2.2).
        let may_send_twice = self.is_idempotent() && !self.may_have_arrived();
        self.failures.push((picked.upstream().clone(), failure));

        let is_safe_to_repeat = failure != AttemptFailure::MaybeProcessed || may_send_twice;
        self.count() < ATTEMPTS_MAX && is_safe_to_repeat
    }

    pub(super) fn is_idempotent(&self) -> bool {
        self.head_copy.method().is_idempotent()
    }

    pub(super) fn may_have_arrived(&self) -> bool {
        self.failures
            .iter()
            .any(|(_, failure)| *failure == AttemptFailure::MaybeProcessed)
    }

    /// Adds the backend to a response's extensions, and makes the response hold the pick for as
    /// long as the backend works on the request.
    pub(super) fn on_response<B: Body>(
        &self,
        attempt: PendingAttempt,
        mut response: Response<B>,
    ) -> Response<PoolBody<B>> {
        let started_at = attempt.started_at();
        let picked = attempt.end();
        picked.slot().clients.answers.on_answer();

        let status = response.status();
        response.extensions_mut().insert(picked.upstream().clone());

        let is_tunnel = self.head_copy.method() == Method::CONNECT && status.is_success();
        if is_tunnel || status == StatusCode::SWITCHING_PROTOCOLS {
            picked.succeeded();
            response.extensions_mut().insert(Arc::new(picked));
            return response.map(PoolBody::from);
        }

        let grpc_error = grpc_server_error(response.headers());
        let error: Option<&dyn Display> = if status.is_server_error() {
            Some(&status)
        } else if let Some(error) = &grpc_error {
            Some(error)
        } else {
            None
        };
        let stream_lease = response.extensions_mut().remove();
        let open_response = OpenResponse::new(picked, started_at, error, stream_lease);

        if response.body().is_end_stream() {
            open_response.succeed();
            return response.map(PoolBody::from);
        }

        response.map(|body| PoolBody::for_response(body, Some(open_response)))
    }
}

fn is_same_backend(upstream: &Upstream, slot: &Slot) -> bool {
    upstream.name() == slot.name() && upstream.address() == slot.upstream.address()
}

/// The host and port of a URI, as a `Host` header has them.
pub(super) fn host_header(uri: &Uri) -> Option<HeaderValue> {
    let authority = uri.authority()?;
    let without_user = authority.as_str().rsplit('@').next()?;
    HeaderValue::from_str(without_user).ok()
}
