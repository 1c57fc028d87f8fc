http:
  middlewares:
    limit:
      forwardAuth:
        address: http://127.0.0.1:8948/check/edge
        trustForwardHeader: false
        authRequestHeaders: [X-Forwarded-For]
        authResponseHeaders: [X-RateLimit-Limit, X-RateLimit-Remaining, X-RateLimit-Reset]
  routers:
    # Routers that name no entry point listen on this one too.
    limit: { entryPoints: [limit], rule: "PathPrefix(`/`)", priority: 1000000000, service: limit }
  services:
    limit:
      failover: { service: limit-agent, fallback: ping@internal, errors: { status: ["500-599"] } }
    limit-agent:
      loadBalancer: { servers: [{ url: "http://127.0.0.1:8947" }], serversTransport: limit }
  serversTransports:
    limit:
      forwardingTimeouts: { dialTimeout: 500ms, responseHeaderTimeout: 500ms }
