"""Mirrors the records of one type through an agent's control socket. See docs/control-socket.md."""

import json
import socket
import time
from collections.abc import Iterator


def mirror(path: str, state_type: str) -> Iterator[dict[str, object]]:
    """Yields all values by key, at first and after each change. Survives a restart of the agent."""
    while True:
        try:
            yield from watch(path, state_type)
        except (OSError, ValueError) as error:
            print("the mirror connects again:", error)
        time.sleep(1)


def watch(path: str, state_type: str) -> Iterator[dict[str, object]]:
    """Follows one connection, and never yields a part of a list."""
    request = json.dumps({"command": "watch", "state_type": state_type, "complete": True})
    values: dict[str, object] = {}
    is_complete = False

    with socket.socket(socket.AF_UNIX) as agent:
        agent.connect(path)
        agent.sendall(f"{request}\n".encode())

        for line in agent.makefile("rb"):
            match json.loads(line):
                case {"item": {"kind": "put", "record": record}}:
                    values[record["key"]] = record["value"]
                case {"item": {"kind": "removed" | "expired", "record": record}}:
                    values.pop(record["key"], None)
                case {"item": {"kind": "complete"}}:
                    is_complete = True
                case {"item": {"kind": "lagged"}}:
                    values = {}
                    is_complete = False
                case {"ok": False, "error": error}:
                    raise OSError(error)

            if is_complete:
                yield values
