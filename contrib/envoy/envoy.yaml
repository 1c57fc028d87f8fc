node: { id: lb-1, cluster: edge }
admin:
  address: { socket_address: { address: 127.0.0.1, port_value: 9901 } }
static_resources:
  clusters:
  - name: web
    type: EDS
    connect_timeout: 1s
    ignore_health_on_host_removal: true       # or a drained backend stays while its checks pass
    common_lb_config:
      update_merge_window: 0s                 # or a drain can take effect a second late
      ignore_new_hosts_until_first_hc: true   # or new backends count as failing, and cause a panic
    eds_cluster_config:
      eds_config:
        path_config_source:
          path: /var/lib/envoy/endpoints/web.json
