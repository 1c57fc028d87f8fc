# A line that begins with `#+` belongs to the recipe.
static_resources:
  listeners:
  - address: { socket_address: { address: 127.0.0.1, port_value: @PORT } }
    additional_addresses: [{ address: { socket_address: { address: "::1", port_value: @PORT } } }]
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: front
          #+ use_remote_address: true
          upgrade_configs: [{ upgrade_type: websocket }]
          local_reply_config:
            mappers:
            - filter: { response_flag_filter: { flags: [UF] } }
              body: { inline_string: sorry }
          route_config:
            response_headers_to_add: [{ header: { key: x-frame-options, value: DENY } }]
            virtual_hosts:
            - name: all
              domains: ["*"]
              #+ @RATE_LIMITS
              routes:
              - { match: { prefix: /down }, route: { cluster: down } }
              - match: { prefix: /password }
                route: { cluster: web }
                typed_per_filter_config: { password: &enabled { "@type": type.googleapis.com/envoy.config.route.v3.FilterConfig, config: {} } }
              - match: { prefix: /private }
                route: { cluster: web }
                typed_per_filter_config: { private: *enabled }
              - match: { prefix: /office }
                route: { cluster: web }
                typed_per_filter_config: { office: *enabled }
              - { match: { prefix: / }, route: { cluster: web } }
          http_filters:
          #+ @FILTER
          - name: password
            disabled: true
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.basic_auth.v3.BasicAuth
              users: { inline_string: "staff:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=" }
          - name: office
            disabled: true
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.rbac.v3.RBAC
              rules:
                policies:
                  office:
                    permissions: [{ any: true }]
                    principals: [{ direct_remote_ip: { address_prefix: 127.0.0.2, prefix_len: 32 } }]
          - name: private
            disabled: true
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
              allowed_headers: { patterns: [{ exact: x-token }] }
              http_service: { path_prefix: /sign-on, server_uri: { uri: sign-on, cluster: web, timeout: 60s } }
          - name: cache
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.cache.v3.CacheConfig
              typed_config: { "@type": type.googleapis.com/envoy.extensions.http.cache.simple_http_cache.v3.SimpleHttpCacheConfig }
          - name: router
            typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
  clusters:
  - name: web
    load_assignment:
      cluster_name: web
      endpoints: [{ lb_endpoints: [{ endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: @BACKEND_PORT } } } }] }]
  - name: down
    load_assignment:
      cluster_name: down
      endpoints: [{ lb_endpoints: [{ endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: @CLOSED_PORT } } } }] }]
  #+ @CLUSTER
