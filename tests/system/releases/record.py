"""Records a release for stored.rs: the files that it stores, and what it answers after a restart from them.

    python3 tests/system/releases/record.py COMMIT [PROGRAM]

This needs root and HAProxy, and writes COMMIT.json beside this file. PROGRAM is an earlier build of this script.

The repository holds no secret key. So the release is built with one change: instead of random keys it takes those whose
private scalars are 1, 2, 3 and so on. The recording has each key's number and public point, from which the test writes it.
"""

import base64
import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

RELEASES = ["a471d00", "4dc66b9", "3d93a36e", "3cd97aba", "040b6225", "61e34498", "49dd9633", "351e2046"]
HERE = Path(__file__).resolve().parent
CLONE_NEWNET = 0x40000000
# The seconds in which agents that share a loopback agree, save their files and reach their HAProxy.
SETTLING = 6
# Sentences for people may be reworded, and these other fields follow the build.
UNPROMISED = {"message", "next", "text", "error", "because", "version"}

RANDOM_KEY = "KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)"
KNOWN_KEY = """{
    let keys = std::fs::read_dir(std::env::var_os("KNOWN_KEYS").unwrap()).unwrap();
    let path = keys.map(|entry| entry.unwrap().path()).min().unwrap();
    let key = std::fs::read(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    KeyPair::try_from(key)
}"""
# PKCS #8 of a P-256 key: before its scalar, and between that and its point.
KEY_HEAD = bytes.fromhex("308187020100301306072a8648ce3d020106082a8648ce3d030107046d306b0201010420")
KEY_MIDDLE = bytes.fromhex("a144034200")

HAPROXY = """global
    stats socket unix@haproxy.sock level admin
    server-state-file haproxy.state
    maxconn 20
defaults
    mode http
    load-server-state-from-file global
    timeout connect 5s
    timeout client 5s
    timeout server 5s
listen web
    bind 127.0.0.1:8080
    server web-1 127.0.0.1:8081
    server web-2 127.0.0.1:8082
    server web-3 127.0.0.1:8083
    server web-4 127.0.0.1:8084
"""
FIELDS = ["name", "address", "host", "port", "weight", "zone", "pool", "state", "down", "why"]

Step = dict[str, Any]


class Desk:
    """A directory in which a release runs."""

    def __init__(self, program: Path, path: Path) -> None:
        self.program = program
        self.path = path
        self.processes: list[subprocess.Popen[bytes]] = []

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.program, *line.split()], cwd=self.path, capture_output=True, text=True, check=False)

    def do(self, *lines: str) -> None:
        for line in lines:
            ran = self.run(line)
            if ran.returncode != 0:
                sys.exit(f"{line}: {ran.stdout}{ran.stderr}")

    def start(self, name: str) -> None:
        agent = [str(self.program), "agent", "--config", f"{name}/agent.toml", "--socket", f"{name}.sock"]
        command = ["haproxy", "-db", "-f", "haproxy.cfg"] if name == "haproxy" else agent
        self.processes.append(subprocess.Popen(command, cwd=self.path, stderr=subprocess.DEVNULL))
        time.sleep(SETTLING)

    def stop(self) -> None:
        while self.processes:
            process = self.processes.pop()
            process.terminate()
            process.wait()


def known_key(number: int) -> bytes:
    scalar = number.to_bytes(32, "big")
    without_point = bytes.fromhex("30310201010420") + scalar + bytes.fromhex("a00a06082a8648ce3d030107")
    command = ["openssl", "ec", "-inform", "DER", "-pubout", "-outform", "DER"]
    public = subprocess.run(command, input=without_point, capture_output=True, check=True).stdout
    return KEY_HEAD + scalar + KEY_MIDDLE + public[-65:]


def build(commit: str, into: Path) -> Path:
    archive = subprocess.run(["git", "archive", commit], cwd=HERE.parents[2], capture_output=True, check=True)
    subprocess.run(["tar", "-x"], cwd=into, input=archive.stdout, check=True)
    folder = next(into.glob("**/src/identity/authority"))
    source = folder / "builders.rs"
    if not source.exists():
        source = source.with_name("make.rs")  # up to 0.1.4
    source.write_text(source.read_text().replace(RANDOM_KEY, KNOWN_KEY))
    subprocess.run(["cargo", "build", "--locked", "--features", "agent", "--target-dir", "target"], cwd=into, check=True)
    return into / "target/debug/phalanx"


def template(release: int) -> str:
    """Prints every field of a listed backend, of one that has only an order, and of one that nobody knows."""
    lines = []
    for name in ["web-1", "ghost", "nobody"]:
        # 0.1.1 has lost the name of a backend that nobody knows.
        fields = [field for field in FIELDS if (release, name, field) != (3, "nobody", "name")]
        lines.append(" ".join(f'{field}={{{{ backends["{name}"].{field} }}}}' for field in fields))
    return "\n".join(lines) + "\n"


def store_authority(desk: Desk, release: int) -> None:
    grant = " --grant operator" if release >= 3 else ""
    desk.do("ca init edge", f"node issue lb-1 --out lb-1 --zone fra{grant}", "node issue old --out old", "node revoke old")
    if release >= 3:
        desk.do("issuer create fra --address 127.0.0.1:7947 --seed 127.0.0.1:7001 --grant writes:drain --out fra")
        desk.do("token lb-4 --zone fra --grant writes:drain --out lb-4.token", "token --group edge --out group.token")
        desk.do("token lb-5 --out revoked.token", "token revoke lb-5")
    desk.do("crl publish --out lb-1/crl.pem")


def store_state(desk: Desk, release: int) -> None:
    config = "[cluster]\nenabled = true\nbind-address = '127.0.0.1'\nbind-port = 7001\nzone = 'fra'\nsign = 'all'\n"
    config += "state-dir = 'state'\npersist-state = true\n"
    config += "tls = { ca = 'ca.pem', cert = 'cert.pem', key = 'key.pem', crl = 'crl.pem' }\n"
    if release >= 3:
        config = config.replace("sign = 'all'", "roles = 'enforce'")
    if release >= 2:
        config += "[haproxy]\nsocket = '../haproxy.sock'\nstate-file = '../haproxy.state'\n"
        config += "[[template]]\nsource = '../fields.tmpl'\ntarget = '../fields.txt'\n"
        if release >= 8:
            config += "balancer = false\n"
        (desk.path / "haproxy.cfg").write_text(HAPROXY)
        (desk.path / "fields.tmpl").write_text(template(release))
        desk.start("haproxy")
    (desk.path / "lb-1/agent.toml").write_text(config)
    desk.start("lb-1")
    orders = ["set routes kept up", "set routes lease 12 --ttl 86400", "set routes gone x", "remove routes gone"]
    if release >= 2:
        more = " --pool api --label rack=r1" if release >= 3 else ""
        orders += [f"backends add web-1 127.0.0.1:8081 --pool web --zone fra{more}", "weight web-1 50"]
        orders += ["backends add web-2 127.0.0.1:9082 --pool web", "backends add web-3 127.0.0.1:8083 --pool web"]
        orders += ["backends add web-4 127.0.0.1:8084 --pool web", "drain web-3 --why kernel", "disable web-4 --why disk"]
        orders += ['set drain ghost {"proxy_name":"web","who":"ops","why":"gone"} --json']
        orders += ["limits set logins login/* 5/min --strict"]
    if release >= 4:
        orders += ["drain web-3 --why firmware", "limits set tokens llm/* 1000/min --debt"]
    if release >= 7:
        orders += ["limits set office edge/remote_address=192.0.2.0/24 9/s", "limits set trial edge/* 1/s --dry-run"]
    desk.do(*(f"{order} --socket lb-1.sock" for order in orders))
    if release >= 3:
        store_enrolled_node(desk)
        desk.do("freeze --socket lb-1.sock")
    time.sleep(SETTLING)
    desk.stop()
    if release >= 8:
        store_journal(desk)


def store_journal(desk: Desk) -> None:
    """Kills lb-1 after an order, which only its journal then has."""
    desk.start("haproxy")
    desk.start("lb-1")
    # The first order of a run may be saved by a write of the whole state file.
    for name in ["saved", "journalled"]:
        desk.do(f"limits set {name} {name}/* 7/min --socket lb-1.sock")
        time.sleep(1)
    desk.processes[-1].kill()
    desk.stop()

    holders = [path.suffix for path in (desk.path / "lb-1/state").iterdir() if b"journalled/*" in path.read_bytes()]
    assert holders == [".journal"], f"the last order is in {holders}"


def store_enrolled_node(desk: Desk) -> None:
    """Enrols lb-4, which then gets a newer revocation list from its peers and saves it."""
    listen_on(desk.path / "fra/agent.toml", 7946)
    desk.start("fra")
    desk.do("enrol --token-file lb-4.token --out lb-4")
    listen_on(desk.path / "lb-4/agent.toml", 7004)
    desk.start("lb-4")
    desk.do("node issue stolen --out stolen", "node revoke stolen", "crl publish --out fra/crl.pem", "reload --socket fra.sock")


def listen_on(config: Path, port: int) -> None:
    config.write_text(config.read_text().replace("[cluster]\n", f"[cluster]\nbind-address = '127.0.0.1'\nbind-port = {port}\n"))


def steps(release: int) -> list[Step]:
    """`do` runs once. `ask` is repeated until it has the recorded answer, and `shape` until it has the recorded fields."""

    def at(node: str, kind: str, *lines: str) -> list[Step]:
        return [{kind: f"{line} --socket {node}.sock"} for line in lines]

    all_steps: list[Step] = [{"ask": f"inspect {file}"} for file in ["ca/ca.pem", "lb-1/cert.pem", "lb-1/crl.pem"]]
    all_steps += [{"shape": "node renew lb-1 --out renewed"}, {"do": "crl publish --out new.pem"}, {"ask": "inspect new.pem"}]
    if release >= 3:
        all_steps += [{"ask": line} for line in ["issuer list", "token list", "inspect group.token", "inspect lb-4/cert.pem"]]
        # Alone, so that it has only what it has saved.
        all_steps += [{"start": "lb-4"}, {"lists": "lb-4"}, *at("lb-4", "shape", "info"), {"stop": "lb-4"}]
    if release >= 2:
        all_steps += [{"start": "haproxy"}]
    all_steps += [{"start": "lb-1"}, *at("lb-1", "ask", "get routes", "keys routes", "get routes gone")]
    all_steps += at("lb-1", "shape", "info", "members", "stats", "keys", "explain lb-1", "reload", "set routes new 1")
    if release >= 2:
        all_steps += at("lb-1", "ask", "get backend", "get drain", "backends", "limits")
        all_steps += at("lb-1", "shape", "events")
    if release >= 3:
        all_steps += at("lb-1", "ask", "export", "balancers", "sources")
        all_steps += at("lb-1", "do", "thaw")
    if release >= 4:
        all_steps += at("lb-1", "shape", "backends show web-3")
    if release >= 2:
        all_steps += [{"file": "fields.txt"}, *at("lb-1", "do", "undrain web-3", "backends remove web-2")]
        all_steps += [{"haproxy": "show servers state web"}]
    if release >= 3:
        all_steps += [{"start": "lb-4"}, *at("lb-4", "ask", "get routes kept"), *at("lb-4", "shape", "roles"), {"start": "fra"}]
        all_steps += [{"do": f"enrol --token-file {token}.token --out by-{token}"} for token in ["group", "lb-4", "revoked"]]
    return all_steps


def answer(desk: Desk, step: Step) -> Any:
    ((kind, line),) = step.items()
    if kind == "start":
        desk.start(line)
        return None
    if kind == "stop":
        desk.stop()
        return None
    if kind == "file":
        time.sleep(SETTLING)
        return (desk.path / line).read_text()
    if kind == "haproxy":
        time.sleep(SETTLING)
        return servers(desk, line)
    if kind == "lists":
        return json.loads(desk.run(f"stats --json --socket {line}.sock").stdout)["stats"]["identity"]["revocation_lists"]
    ran = desk.run(f"{line} --json")
    return {"code": ran.returncode, "out": json.loads(ran.stdout.replace(str(desk.path), "@DIR"))}


def servers(desk: Desk, command: str) -> list[str]:
    """The name, administrative state, weight and port of each server."""
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(str(desk.path / "haproxy.sock"))
        stream.sendall(f"{command}\n".encode())
        rows = [row.split() for row in stream.makefile().read().splitlines()[2:] if row]
    return [" ".join(row[column] for column in (3, 6, 7, 18)) for row in rows]


def common(one: Any, other: Any, is_shape: bool) -> Any:
    """Merges two answers. A value that may vary becomes `{"@like": value}`, which only fixes its type and its fields."""
    if isinstance(one, dict) and isinstance(other, dict):
        return {key: common(one[key], other[key], is_shape or key in UNPROMISED) for key in one if key in other}
    if isinstance(one, list) and isinstance(other, list):
        if not is_shape and len(one) == len(other):
            return [common(mine, theirs, False) for mine, theirs in zip(one, other, strict=True)]
        return {"@like": []}
    if not is_shape and one == other:
        return one
    return {"@like": type(one)() if type(one) is type(other) else None}


def flags(desk: Desk, command: str) -> dict[str, list[str]]:
    """The flags of a command and of all below it."""
    text = desk.run(f"{command} -h").stdout
    found = {command: sorted(set(re.findall(r"^ +(?:-\w, )?(--[a-z-]+)", text, re.MULTILINE)))}
    groups = r"^(?:Commands|Look|Orders|Hosts|Certificates|Records):\n(.*?\n)\n"
    below = "".join(re.findall(groups, text, re.MULTILINE | re.DOTALL))
    for name in re.findall(r"^  (?!help )([a-z-]+) ", below, re.MULTILINE):
        found |= flags(desk, f"{command} {name}".strip())
    return found


def packed(path: Path) -> dict[str, Any]:
    contents = path.read_bytes()
    entry: dict[str, Any] = {"mode": path.stat().st_mode & 0o777}
    if contents.startswith(b"-----BEGIN PRIVATE"):
        key = base64.b64decode(b"".join(contents.splitlines()[1:-1]))
        number = int.from_bytes(key[len(KEY_HEAD) :][:32], "big")
        assert key == known_key(number), f"{path} has a random key"
        return entry | {"key": number, "point": key[-65:].hex()}
    try:
        return entry | {"text": contents.decode()}
    except UnicodeDecodeError:
        return entry | {"hex": contents.hex()}


def record(commit: str, program: Path, scratch: Path) -> dict[str, Any]:
    release = RELEASES.index(commit) + 1
    stored = Desk(program, scratch / "stored")
    stored.path.mkdir()
    store_authority(stored, release)
    store_state(stored, release)
    for path in list(stored.path.rglob("*")):
        if path.is_socket() or "fields.txt" in path.name or path.parent.name in ("old", "stolen"):
            path.unlink()
    files = {str(path.relative_to(stored.path)): packed(path) for path in sorted(stored.path.rglob("*")) if path.is_file()}
    recording: dict[str, Any] = {"time": int(time.time()), "files": files, "flags": flags(stored, "")}

    # Two replays tell the values that are stored from those that vary.
    replays = []
    for name in ["first", "second"]:
        desk = Desk(program, shutil.copytree(stored.path, scratch / name))
        replays.append([answer(desk, step) for step in steps(release)])
        desk.stop()
    both = zip(steps(release), *replays, strict=True)
    recording["steps"] = [step | {"answer": common(one, other, "shape" in step)} for step, one, other in both]
    return recording


def main() -> None:
    commit = sys.argv[1]
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        program = Path(sys.argv[2]).resolve() if len(sys.argv) > 2 else build(commit, scratch)
        keys = scratch / "keys"
        keys.mkdir()
        for number in range(1, 40):
            (keys / f"{number:02}").write_bytes(known_key(number))
        os.environ.update(KNOWN_KEYS=str(keys), USER="ops")
        # The stored addresses have fixed ports, so the nodes get a network of their own.
        if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
            sys.exit("only root can make a network namespace")
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        recording = record(commit, program, scratch)
    (HERE / f"{commit}.json").write_text(one_entry_a_line(recording))


def one_entry_a_line(recording: dict[str, Any]) -> str:
    parts = [f'"time": {recording["time"]}']
    for name in ["files", "flags"]:
        entries = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in recording[name].items())
        parts.append(f'"{name}": {{\n' + ",\n".join(entries) + "\n}")
    parts.append('"steps": [\n' + ",\n".join(map(json.dumps, recording["steps"])) + "\n]")
    return "{\n" + ",\n".join(parts) + "\n}\n"


if __name__ == "__main__":
    main()
