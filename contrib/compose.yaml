# A fleet of three agents, for a first look. It keeps its CA in a volume, so it is not for production.
# docs/containers.md has the commands.
name: phalanx

x-node: &node
  image: phalanx
  depends_on:
    certificates: { condition: service_completed_successfully }
  volumes: ["files:/var/lib/phalanx"]

services:
  # Creates the CA, and a folder for each node. A later start renews the certificates.
  certificates:
    image: phalanx
    build: { context: .., dockerfile: contrib/Dockerfile }
    volumes: ["files:/var/lib/phalanx"]
    working_dir: /var/lib/phalanx
    healthcheck: { disable: true }
    entrypoint: [sh, -ec]
    command:
      - |
        test -d ca || phalanx ca init demo
        for node in lb-1 lb-2 lb-3; do
            if test -d $$node; then verb=renew; else verb=issue; fi
            phalanx node $$verb $$node --out $$node
            cat >$$node/agent.toml <<END
        [cluster]
        enabled = true
        seeds = ["lb-1:7946", "lb-2:7946", "lb-3:7946"]
        state-dir = "state"
        tls = { ca = "ca.pem", cert = "cert.pem", key = "key.pem" }
        END
        done
  lb-1:
    <<: *node
    command: [agent, --config, /var/lib/phalanx/lb-1/agent.toml, --ui, "0.0.0.0:8946"]
    ports: ["127.0.0.1:8946:8946"] # the live view has no password
  lb-2:
    <<: *node
    command: [agent, --config, /var/lib/phalanx/lb-2/agent.toml]
  lb-3:
    <<: *node
    command: [agent, --config, /var/lib/phalanx/lb-3/agent.toml]

volumes:
  files:
