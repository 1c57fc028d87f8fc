//! Descriptors, costs and overrides as a real Envoy sends them.

use super::manual::Kind;
use crate::support::balancers::{
    pair::Pair,
    request::{Request, allowed},
};

const ROUTES: &str = "routes:
- match: {prefix: /api}
  route:
    cluster: web
    rate_limits:
    - actions: [{generic_key: {descriptor_value: api}}, {request_headers: {header_name: x-user, descriptor_key: user}}]
    - actions: [{remote_address: {}}]
- match: {prefix: /costly}
  route: {cluster: web}
  typed_per_filter_config:
    ratelimit:
      '@type': type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
      rate_limits: [{actions: [{generic_key: {descriptor_value: costly}}], hits_addend: {number: 3}}]
- match: {prefix: /refund}
  route: {cluster: web}
  typed_per_filter_config:
    ratelimit:
      '@type': type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
      rate_limits: [{actions: [{generic_key: {descriptor_value: costly}}], hits_addend: {number: 6, is_negative_hits: true}}]
- match: {prefix: /override}
  route:
    cluster: web
    rate_limits:
    - actions: [{generic_key: {descriptor_value: override}}]
      limit: {dynamic_metadata: {metadata_key: {key: plan, path: [{key: limit}]}}}
- match: {prefix: /}
  route: {cluster: web}";

const FILTERS: &str = "http_filters:
- name: plan
  typed_config:
    '@type': type.googleapis.com/envoy.extensions.filters.http.set_metadata.v3.Config
    metadata: [{metadata_namespace: plan, value: {limit: {requests_per_unit: 12, unit: DAY}}}]
- name: cost
  typed_config:
    '@type': type.googleapis.com/envoy.extensions.filters.http.set_filter_state.v3.Config
    on_request_headers:
    - object_key: envoy.ratelimit.hits_addend
      format_string: {text_format_source: {inline_string: '%REQ(x-cost)%'}, omit_empty_values: true}
      skip_if_empty: true";

#[tokio::test]
async fn descriptors_costs_and_overrides_are_obeyed() {
    let edit = |text: String| {
        let indented = |lines: &str, by| lines.replace('\n', &format!("\n{:by$}", ""));
        text.replace(
            "routes: [{match: {prefix: /}, route: {cluster: web}}]",
            &indented(ROUTES, 14),
        )
        .replace("http_filters:", &indented(FILTERS, 10))
    };
    let Some(pair) = Pair::edited(Kind::Envoy, edit).await else {
        return;
    };
    let fronts = pair.fronts();
    pair.set(&["default", "edge/generic_key=*", "60/d"]).await;
    pair.set(&["users", "edge/generic_key=api/user=joe", "60/d"])
        .await;
    pair.set(&["ann", "edge/generic_key=api/user=ann", "14/d"])
        .await;
    pair.set(&["bob", "edge/generic_key=api/user=bob", "20/10s"])
        .await;
    pair.set(&["blocked", "edge/remote_address=127.0.0.9", "0/s"])
        .await;
    let user = |name: &[u8]| Request::get("/api").header("x-user", name);

    for (what, request, expected) in [
        ("the most specific rule", user(b"ann"), 14),
        ("the second descriptor", user(b"eve").client(9), 0),
        ("a value that is not UTF-8", user(b"\xff").client(9), 0),
        ("the request's cost", user(b"joe").header("x-cost", "6"), 10),
        (
            "the descriptor's cost",
            Request::get("/costly").header("x-cost", "6"),
            20,
        ),
        ("an override", Request::get("/override"), 12),
    ] {
        assert_eq!(
            allowed(&request, &fronts, expected).await,
            expected,
            "{what}"
        );
    }
    assert_eq!(Request::get("/refund").send(fronts[0]).await.status, 200);
    assert_eq!(
        allowed(&Request::get("/costly"), &fronts, 2).await,
        2,
        "after a refund"
    );

    pair.set(&["total", "edge/*", "6/d", "--shared"]).await;
    pair.set(&["kim", "edge/generic_key=api/user=kim", "2/d"])
        .await;
    assert_eq!(allowed(&user(b"kim"), &fronts, 2).await, 2);
    // The total counts each request once, and none that was denied. The rule `default` is for one
    // pair, not two.
    pair.set(&["default", "edge/generic_key=*", "0/s"]).await;
    assert_eq!(allowed(&user(b"lea"), &fronts, 4).await, 4);
    pair.order(&["limits", "remove", "total"]);

    let reply = user(b"bob").until(fronts[0], 200).await;
    assert_eq!(
        reply.header("x-ratelimit-limit"),
        Some(r#"120, 120;w=60;name="bob""#)
    );
    for (header, range) in [
        ("x-ratelimit-remaining", 0..20),
        ("x-ratelimit-reset", 1..11),
    ] {
        assert!(
            range.contains(&reply.header(header).unwrap().parse::<u32>().unwrap()),
            "{reply:?}"
        );
    }
}
