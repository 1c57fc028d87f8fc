"""Builds the Debian package, and checks what installing, removing and purging it do to a host."""

import os
import subprocess
from pathlib import Path

from hosts import ROOT, Host, expect, until

STATE = "systemctl show --value --property ActiveState phalanx-agent"


def build(out: Path, revision: int, variable: str = "PHALANX") -> None:
    """Packages the program that the variable names, or else a release build."""
    binary = ["--binary", os.environ[variable]] if os.environ.get(variable) else []
    subprocess.check_call([ROOT / "contrib/debian/build", *binary, "--out", out, "--revision", str(revision)])


def check_unconfigured(host: Host) -> None:
    expect(host.sh(STATE) == "inactive\n", "an unconfigured service neither runs nor fails")
    expect("/etc/phalanx/token" in host.sh("phalanx doctor", 1), "doctor finds the sample, and misses its token")
    expect("systemctl start phalanx-agent" in host.sh("phalanx members", 4), "a command advises starting the service")
    complaints = host.sh("dpkg --verify phalanx; systemd-analyze verify phalanx-agent.service 2>&1")
    expect(not complaints, f"no complaint, but: {complaints}")
    expect("EXAMPLE" in host.sh("man phalanx drain"), "the manual has examples")
    host.sh(". /usr/share/bash-completion/completions/phalanx; complete -p phalanx")


def check_sample(host: Host) -> None:
    """Root tries the sample by hand, and the service then continues with root's files. The host has the CA."""
    host.sh("phalanx token by-hand --zone fra --out token")
    expect("enforces roles" in host.sh("phalanx agent --token-file token 2>&1", 3), "it does not join with roles off")
    host.sh("""sed -i 's/^# roles = "off"/roles = "enforce"/' /etc/phalanx/agent.toml""")
    host.sh("systemd-run --unit by-hand -d phalanx agent --token-file token")
    until("the agent runs without --config", lambda: host.sh("phalanx set notes kept by-hand"))
    host.sh("systemctl stop by-hand; ip link set eth0 down; systemctl start phalanx-agent")
    expect("has only its saved state" in host.sh("phalanx top --json"), "the sample keeps its state without a peer")
    expect("notes" in host.sh("grep -ao notes /var/lib/phalanx/by-hand.state"), "its state file has the record")
    host.sh("systemctl reload phalanx-agent")


def check_removal(host: Host) -> None:
    host.sh("sha256sum /var/lib/phalanx/tls/key.pem >key.sum; sha256sum /etc/phalanx/agent.toml >config.sum")
    expect(host.sh(f"dpkg --remove phalanx >&2; {STATE}") == "inactive\n", "a removal stops the agent")
    host.sh("dpkg -i phalanx_*.deb; sha256sum -c key.sum config.sum; phalanx info")
    host.sh("systemctl disable --now phalanx-agent; dpkg -i phalanx_*.deb")
    expect(host.sh(STATE) == "inactive\n", "an upgrade leaves a disabled service off")
    expect("are kept" in host.sh("systemctl enable phalanx-agent; dpkg --purge phalanx"), "a purge says what it keeps")
    host.sh("sha256sum -c key.sum; test ! -e /etc/phalanx/agent.toml; systemctl reload haproxy")
    expect(not host.sh("find /etc/systemd /lib/systemd -name 'phalanx*'"), "a purge leaves no unit")
