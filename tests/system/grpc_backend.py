"""A backend with gRPC's own health service. Prints its plain port and its TLS port, and ends with its input.

Each line of the input sets the status of the service `shop`. The TLS port demands a client certificate.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc  # type: ignore
from grpc_health.v1 import health, health_pb2_grpc  # type: ignore


def main() -> None:
    key, cert, ca = (Path(name).read_bytes() for name in sys.argv[1:])
    server = grpc.server(ThreadPoolExecutor(4))
    service = health.HealthServicer()
    service.set("shop", "SERVING")
    health_pb2_grpc.add_HealthServicer_to_server(service, server)
    tls = grpc.ssl_server_credentials([(key, cert)], ca, require_client_auth=True)
    plain = server.add_insecure_port("127.0.0.1:0")
    secure = server.add_secure_port("127.0.0.1:0", tls)
    server.start()
    print(plain, secure, flush=True)
    for line in sys.stdin:
        service.set("shop", line.strip())
    server.stop(0)


if __name__ == "__main__":
    main()
