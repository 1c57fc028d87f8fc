# A phalanx agent in a container. From the root of the repository:
#
#   docker build -f contrib/Dockerfile -t phalanx .
#
# To run a node whose folder lb-1 has its agent.toml and its certificates, as root:
#
#   chown -R 10001 lb-1
#   docker run -d --name lb-1 -p 7946:7946/udp -v "$PWD/lb-1:/etc/phalanx:ro" -v lb-1:/var/lib/phalanx phalanx
#   docker exec lb-1 phalanx members
#
# Set advertise-address to where the other nodes reach the container.

FROM rust:1-slim-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo install --locked --path . --features ui,srv,envoy-limits --root /out

FROM debian:bookworm-slim
# Health checks over HTTPS trust the system's roots, unless they name a CA.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
RUN install -d -o 10001 -g 10001 -m 0711 /run/phalanx && install -d -o 10001 -g 10001 -m 0700 /var/lib/phalanx
COPY --from=build /out/bin/phalanx /usr/local/bin/phalanx
ENV PHALANX_SOCKET=/run/phalanx/agent.sock STATE_DIRECTORY=/var/lib/phalanx
USER 10001:10001
EXPOSE 7946/udp
STOPSIGNAL SIGTERM
HEALTHCHECK CMD ["phalanx", "info"]
ENTRYPOINT ["phalanx"]
CMD ["agent", "--config", "/etc/phalanx/agent.toml"]
