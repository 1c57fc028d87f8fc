# `@LIMIT` is the recipe's middleware, and `#+` marks the place of its other entries.
http:
  middlewares:
#+ @middlewares
    frame: { headers: { frameDeny: true } }
    sorry: { errors: { status: ["404", "502"], service: web, query: /sorry } }
    password: { basicAuth: { users: ["staff:@BCRYPT"] } }
    office: { ipAllowList: { sourceRange: [127.0.0.2] } }
    private: { forwardAuth: { address: "http://@BACKEND/sign-on" } }
  routers:
#+ @routers
    web: { rule: "PathPrefix(`/`)", priority: 100, service: web, middlewares: [@LIMIT frame, sorry] }
    down: { rule: "PathPrefix(`/down`)", priority: 200, service: down, middlewares: [@LIMIT sorry] }
    password: { rule: "PathPrefix(`/password`)", priority: 200, service: web, middlewares: [@LIMIT password] }
    office: { rule: "PathPrefix(`/office`)", priority: 200, service: web, middlewares: [@LIMIT office] }
    private: { rule: "PathPrefix(`/private`)", priority: 200, service: web, middlewares: [@LIMIT private] }
  services:
#+ @services
    web: { loadBalancer: { servers: [{ url: "http://@BACKEND" }] } }
    down: { loadBalancer: { servers: [{ url: "http://@CLOSED" }] } }
  serversTransports:
#+ @serversTransports
    unused: { maxIdleConnsPerHost: 1 }
