node: { id: envoy, cluster: edge }
admin:
  address: @ADMIN
static_resources:
  listeners:
  - address: @FRONT
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: front
          route_config:
            virtual_hosts:
            - { name: all, domains: ["*"], routes: [{ match: { prefix: "/" }, route: { cluster: web, timeout: 0s } }] }
          http_filters:
          - name: envoy.filters.http.router
            typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
  clusters:
  - name: web
    type: EDS
    connect_timeout: 60s
    ignore_health_on_host_removal: true
    common_lb_config:
      update_merge_window: 0s
      ignore_new_hosts_until_first_hc: true
    health_checks:
    - http_health_check: { path: /health, retriable_statuses: [{ start: 500, end: 501 }] }
      timeout: 60s
      interval: 0.5s
      no_traffic_interval: 0.5s
      unhealthy_threshold: 2
      healthy_threshold: 1
    eds_cluster_config:
      eds_config:
        path_config_source: { path: @EDS/web.json }
