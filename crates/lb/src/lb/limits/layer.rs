//! A tower layer that applies a fleet-wide rate limit to the requests of axum, hyper and tonic
//! servers.

use std::task::{Context, Poll};
use std::{cmp::Reverse, fmt, mem, pin::Pin, sync::Arc, time::Duration};

use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER},
    request::Parts,
};
use tower_layer::Layer;
use tower_service::Service;

use super::{Charge, Decision, LimitRules, Limits, Rate, rate::retry_seconds, rules::NamedRule};
#[cfg(feature = "metrics")]
use crate::lb::limit_meter::{CheckOutcome, LimitMeter};

const LIMIT_HEADER: &str = "x-ratelimit-limit";
const REMAINING_HEADER: &str = "x-ratelimit-remaining";
const RESET_HEADER: &str = "x-ratelimit-reset";
/// The rule's name in the metrics of a fixed rate.
#[cfg(feature = "metrics")]
const NO_RULE_NAME: &str = "";

type KeyFn = dyn Fn(&Parts) -> Option<String> + Send + Sync;

/// A tower layer that limits requests by a key, over all nodes together. Needs the feature `tower`.
///
/// A denied request gets 429, or `RESOURCE_EXHAUSTED` if it is gRPC, with `Retry-After` if waiting
/// helps. Answers carry `X-RateLimit-Limit`, `-Remaining` and `-Reset`, unless the service has set
/// any of them itself.
///
/// Stacked layers report the limit with the fewest requests left. An outer layer counts a request
/// that an inner one denies, so put the narrowest limit outside. Layers with equal keys and rates
/// share a bucket.
///
/// # Examples
/// ```
/// use phalanx::lb::limits::{LimitLayer, Limits, Rate};
/// # fn example(limits: Limits) -> axum::Router {
/// let layer = LimitLayer::new(limits, Rate::per_second(100), |request| {
///     Some(request.headers.get("x-user")?.to_str().ok()?.to_owned())
/// });
/// axum::Router::new().layer(layer)
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct LimitLayer {
    limits: Limits,
    rates: RateSource,
    key: Arc<KeyFn>,
    wait: Option<Duration>,
    /// Created at the first request, when the application has installed its recorder.
    #[cfg(feature = "metrics")]
    meter: Arc<std::sync::OnceLock<LimitMeter>>,
}

#[derive(Clone, Debug)]
enum RateSource {
    Fixed(Rate),
    ByRules(LimitRules),
}

/// A response extension with the remaining requests that a layer has written in the response's
/// headers.
#[derive(Clone)]
struct ReportedRemaining(u64);

impl LimitLayer {
    /// Limits each key to `rate`. A request for which `key` returns `None` is not limited.
    pub fn new(
        limits: Limits,
        rate: Rate,
        key: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self::with(limits, RateSource::Fixed(rate), Arc::new(key))
    }

    /// Limits each key by the fleet's [rules](LimitRules::applying), as an agent does, so that
    /// `phalanx limits set` takes effect immediately. A request without a key or a rule is not
    /// limited, and a dry run denies nothing.
    ///
    /// # Examples
    /// ```
    /// use phalanx::lb::limits::{LimitLayer, LimitRules, Limits};
    /// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
    /// // phalanx limits set users 'api/user=*' 100/s
    /// let layer = LimitLayer::by_rules(Limits::attach(cluster)?, LimitRules::attach(cluster)?, |request| {
    ///     Some(format!("api/user={}", request.headers.get("x-user")?.to_str().ok()?))
    /// });
    /// # Ok(())
    /// # }
    /// ```
    pub fn by_rules(
        limits: Limits,
        rules: LimitRules,
        key: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self::with(limits, RateSource::ByRules(rules), Arc::new(key))
    }

    /// Sets how long a request may wait for its key's keeper; by default [`Limits::usual_wait`]. A
    /// wait shorter than a round trip makes decisions [less exact](Limits#bounds).
    pub fn wait(self, wait: Duration) -> Self {
        Self {
            wait: Some(wait),
            ..self
        }
    }

    fn with(limits: Limits, rates: RateSource, key: Arc<KeyFn>) -> Self {
        Self {
            limits,
            rates,
            key,
            wait: None,
            #[cfg(feature = "metrics")]
            meter: Arc::default(),
        }
    }

    /// Charges a request. Returns the limit that denies it for longest, or else the one with the
    /// fewest requests left.
    async fn decide(&self, key: String) -> Option<(Rate, Decision)> {
        let wait = self.wait.unwrap_or_else(|| self.limits.usual_wait());
        let rules = match &self.rates {
            RateSource::Fixed(rate) => {
                let cost = 1;
                let decision = self.limits.check_within(key, *rate, cost, wait).await;
                #[cfg(feature = "metrics")]
                self.count([NO_RULE_NAME], &[decision], CheckOutcome::Denied);
                return Some((*rate, decision));
            }
            RateSource::ByRules(rules) => rules.applying(&key),
        };

        let enforced = charges(&rules, RuleKind::Enforced, &key);
        let dry_runs = charges(&rules, RuleKind::DryRun, &key);
        let decisions = self.limits.check_all(&enforced, wait).await;

        // A dry run only counts, so the request does not wait for its keeper. A request that is
        // denied anyway is not charged to it.
        let is_allowed = decisions.iter().all(Decision::is_allowed);
        let dry_runs: &[Charge] = if is_allowed { &dry_runs } else { &[] };
        #[cfg_attr(
            not(feature = "metrics"),
            expect(unused_variables, reason = "only metrics show a dry run")
        )]
        let dry_run_decisions = self.limits.check_all(dry_runs, Duration::ZERO).await;

        #[cfg(feature = "metrics")]
        {
            let names = limiting_rules(&rules, RuleKind::Enforced).map(|(name, _)| &**name);
            self.count(names, &decisions, CheckOutcome::Denied);

            let names = limiting_rules(&rules, RuleKind::DryRun).map(|(name, _)| &**name);
            self.count(names, &dry_run_decisions, CheckOutcome::WouldDeny);

            if rules.is_empty() {
                self.meter().count_unmatched();
            }
        }

        let outcomes = enforced.iter().map(|charge| charge.rate).zip(decisions);
        outcomes.min_by_key(|(_, decision)| reporting_rank(*decision))
    }
}

/// The order in which decisions are reported, lowest first: denials by falling wait, and then
/// allowed requests by rising number of requests left.
fn reporting_rank(decision: Decision) -> (Reverse<Option<Duration>>, u64) {
    let (retry_after, remaining) = match decision {
        Decision::Denied { retry_after } => (Some(retry_after), 0),
        Decision::Allowed { remaining } => (None, remaining),
    };
    (Reverse(retry_after), remaining)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleKind {
    Enforced,
    DryRun,
}

fn charges(rules: &[NamedRule], kind: RuleKind, key: &str) -> Vec<Charge> {
    limiting_rules(rules, kind)
        .map(|(name, rule)| rule.charge(name, key))
        .collect()
}

/// The rules of one kind, without those that are unlimited.
fn limiting_rules(rules: &[NamedRule], kind: RuleKind) -> impl Iterator<Item = &NamedRule> {
    let is_dry_run = kind == RuleKind::DryRun;
    rules
        .iter()
        .filter(move |(_, rule)| rule.dry_run == is_dry_run && !rule.is_unlimited())
}

#[cfg(feature = "metrics")]
impl LimitLayer {
    /// Counts each rule that has denied a request under the outcome `denial`. If none has, counts
    /// every rule as allowed.
    fn count<'a>(
        &self,
        rules: impl IntoIterator<Item = &'a str>,
        decisions: &[Decision],
        denial: CheckOutcome,
    ) {
        let is_allowed = decisions.iter().all(Decision::is_allowed);
        let outcome = if is_allowed {
            CheckOutcome::Allowed
        } else {
            denial
        };

        // A denied request counts only for the rules that denied it.
        for (rule, decision) in rules.into_iter().zip(decisions) {
            if is_allowed || !decision.is_allowed() {
                self.meter().count(rule, outcome);
            }
        }
    }

    fn meter(&self) -> &LimitMeter {
        self.meter
            .get_or_init(|| LimitMeter::new(self.limits.node_id()))
    }
}

impl fmt::Debug for LimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitLayer")
            .field("rates", &self.rates)
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}

impl<S> Layer<S> for LimitLayer {
    type Service = RateLimited<S>;

    fn layer(&self, inner: S) -> RateLimited<S> {
        RateLimited {
            inner,
            layer: self.clone(),
        }
    }
}

/// A service behind a [`LimitLayer`]. It needs a tokio runtime with timers, and the feature
/// `tower`.
#[derive(Clone, Debug)]
pub struct RateLimited<S> {
    inner: S,
    layer: LimitLayer,
}

impl<S, In, Out> Service<Request<In>> for RateLimited<S>
where
    S: Service<Request<In>, Response = Response<Out>> + Clone + Send + 'static,
    S::Future: Send,
    In: Send + 'static,
    Out: Default,
{
    type Response = Response<Out>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Out>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        // A clone is not ready, so the request takes the service that was polled.
        let clone = self.clone();
        let Self { mut inner, layer } = mem::replace(self, clone);

        let (head, body) = request.into_parts();
        let key = (layer.key)(&head);
        let request = Request::from_parts(head, body);

        Box::pin(async move {
            let Some(key) = key else {
                return inner.call(request).await;
            };
            let Some((rate, decision)) = layer.decide(key).await else {
                return inner.call(request).await;
            };

            match decision {
                Decision::Allowed { remaining } => {
                    let mut response = inner.call(request).await?;
                    let reset_seconds = seconds_rounded_up(rate.time_to_fill(remaining));
                    write_limit_headers(&mut response, rate, remaining, Some(reset_seconds));
                    Ok(response)
                }
                Decision::Denied { retry_after } => {
                    Ok(denial_response(request.headers(), rate, retry_after))
                }
            }
        })
    }
}

fn denial_response<B: Default>(
    request_headers: &HeaderMap,
    rate: Rate,
    retry_after: Duration,
) -> Response<B> {
    let mut response = Response::default();
    let retry_seconds = retry_seconds(retry_after);
    let remaining = 0;
    write_limit_headers(&mut response, rate, remaining, retry_seconds);

    let headers = response.headers_mut();
    if let Some(seconds) = retry_seconds {
        headers.insert(RETRY_AFTER, seconds.into());
    }
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));

    let grpc_content_type = request_headers
        .get(CONTENT_TYPE)
        .filter(|content_type| content_type.as_bytes().starts_with(b"application/grpc"));
    match grpc_content_type {
        // gRPC clients read 429 as UNAVAILABLE, so this is a "Trailers-Only" answer with
        // status 200.
        Some(content_type) => {
            headers.insert(CONTENT_TYPE, content_type.clone());
            let resource_exhausted = HeaderValue::from_static("8");
            headers.insert("grpc-status", resource_exhausted);
            let message = HeaderValue::from_static("rate limit exceeded");
            headers.insert("grpc-message", message);
        }
        None => *response.status_mut() = StatusCode::TOO_MANY_REQUESTS,
    }

    response
}

/// Writes the headers, unless the service has set its own, or an inner layer has reported a limit
/// with no more requests left.
fn write_limit_headers<B>(
    response: &mut Response<B>,
    rate: Rate,
    remaining: u64,
    reset_seconds: Option<u64>,
) {
    let may_write = match response.extensions().get() {
        Some(ReportedRemaining(inner_remaining)) => remaining < *inner_remaining,
        None => !has_limit_header(response.headers()),
    };
    if !may_write {
        return;
    }

    response
        .extensions_mut()
        .insert(ReportedRemaining(remaining));
    let headers = response.headers_mut();
    headers.insert(LIMIT_HEADER, rate.count().into());
    headers.insert(REMAINING_HEADER, remaining.into());
    if let Some(seconds) = reset_seconds {
        headers.insert(RESET_HEADER, seconds.into());
    }
}

fn has_limit_header(headers: &HeaderMap) -> bool {
    let names = [LIMIT_HEADER, REMAINING_HEADER, RESET_HEADER];
    names.into_iter().any(|name| headers.contains_key(name))
}

fn seconds_rounded_up(duration: Duration) -> u64 {
    if duration.subsec_nanos() > 0 {
        duration.as_secs().saturating_add(1)
    } else {
        duration.as_secs()
    }
}
