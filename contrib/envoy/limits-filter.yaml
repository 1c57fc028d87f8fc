# in the HTTP connection manager
use_remote_address: true
route_config:
  virtual_hosts:
  - name: all
    domains: ["*"]
    routes: [{match: {prefix: /}, route: {cluster: web}}]
    rate_limits: [{actions: [{remote_address: {}}]}]
http_filters:
- name: ratelimit
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
    domain: edge
    timeout: 0.5s
    enable_x_ratelimit_headers: DRAFT_VERSION_03
    rate_limit_service: {grpc_service: {envoy_grpc: {cluster_name: phalanx}}}
- name: router
  typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
