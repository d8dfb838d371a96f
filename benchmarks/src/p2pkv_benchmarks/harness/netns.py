"""Emulates hosts with network namespaces, for benchmarks and tests. Requires root.

The bridge between the hosts is in a namespace too, so the machine's own network configuration is never changed.

    with Network(8) as network:
        network.loss(0.1)                  # drop 10 % of incoming packets on every host
        network.cut(0, 3)                  # drop packets from host 0 to host 3
        network.partition([0, 1], [2, 3])  # partition the two groups, in both directions
        network.heal()
        network.rate(1, 1e9)               # limit host 1's egress to 1 Gb/s

Loss and partitions are nftables rules on the input hook. Delay is not supported, because a kernel may lack netem.
Namespace names contain the creator's process ID, so the next run can remove any that a killed process left behind.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from p2pkv.errors import P2PKVError

CLONE_NEWNET = 0x40000000  # linux/sched.h
NAMED = Path("/run/netns")
HINT = "Network namespaces need root and iproute2. Rate limits need the tbf qdisc (CONFIG_NET_SCH_TBF, sch_tbf)."
_libc = ctypes.CDLL(None, use_errno=True)


def unavailable_reason(*, rates: bool = False) -> str:
    """Return the reason why network namespaces cannot be used, or an empty string if they can. With ``rates``, also
    check for rate limiting support.
    """
    if os.geteuid() != 0:
        return "not root"
    for program in ("ip", "nft", "tc"):
        if shutil.which(program) is None:
            return f"no {program}"
    if subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode != 0:
        return "the kernel does not allow network namespaces"
    if rates:
        bucket = "tc qdisc add dev lo root tbf rate 1mbit burst 16384 limit 32768"  # runs in a throwaway namespace
        if subprocess.run(["unshare", "--net", *bucket.split()], capture_output=True, check=False).returncode != 0:
            return "the kernel has no token bucket (qdisc tbf)"
    return ""


def left_behind(names: Iterable[str], proc: Path = Path("/proc")) -> list[str]:
    """Return the namespaces in ``names`` that belong to a :class:`Network` whose process has exited."""
    found = []
    for name in names:
        tag, _, rest = name.partition("-")
        pid, _, host = rest.partition("-")
        ours = tag == "p2pkv" and pid.isdigit() and (host.isdigit() or host == "switch")
        if ours and not (proc / pid).exists():
            found.append(name)
    return sorted(found)


def run(*command: str) -> None:
    """Run a network setup command, and raise an error with its standard error output if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise P2PKVError(
            "a network setup command failed", command=" ".join(command), reason=done.stderr.strip(), hint=HINT
        )


def delete(name: str) -> None:
    """Delete a named network namespace if it exists. The kernel keeps the namespace alive until the processes inside it
    exit.
    """
    subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)


@contextlib.contextmanager
def inside(name: str) -> Iterator[None]:
    """Switch the calling thread to a network namespace, so that its new sockets belong to that namespace."""
    here = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    there = os.open(f"/run/netns/{name}", os.O_RDONLY)
    try:
        _setns(there)
        yield
    finally:
        _setns(here)
        os.close(here)
        os.close(there)


def _setns(namespace: int) -> None:
    if _libc.setns(namespace, CLONE_NEWNET) != 0:
        raise P2PKVError("cannot change the network namespace", reason=os.strerror(ctypes.get_errno()))


class Network:
    """A context manager that creates bridged network namespaces, with addresses from 10.77.0.1 upwards."""

    def __init__(self, hosts: int) -> None:
        self._tag = f"p2pkv-{os.getpid()}"
        self._switch = f"{self._tag}-switch"
        self.names = [f"{self._tag}-{i}" for i in range(hosts)]
        self._cuts: set[tuple[int, int]] = set()
        self._loss = 0.0

    def address(self, host: int) -> str:
        """Return a host's IP address."""
        return f"10.77.0.{host + 1}"

    def prefix(self, host: int) -> list[str]:
        """Return the command prefix that runs a program on a host."""
        return ["ip", "netns", "exec", self.names[host]]

    def __enter__(self) -> Network:
        for name in left_behind(path.name for path in (NAMED.iterdir() if NAMED.is_dir() else ())):
            delete(name)
        try:
            run("ip", "netns", "add", self._switch)
            run("ip", "-n", self._switch, "link", "add", "bridge", "type", "bridge")
            run("ip", "-n", self._switch, "link", "set", "bridge", "up")
            for host, name in enumerate(self.names):
                run("ip", "netns", "add", name)
                run(
                    "ip",
                    "-n",
                    self._switch,
                    "link",
                    "add",
                    f"port{host}",
                    "type",
                    "veth",
                    "peer",
                    "name",
                    "eth0",
                    "netns",
                    name,
                )
                run("ip", "-n", self._switch, "link", "set", f"port{host}", "master", "bridge", "up")
                run("ip", "-n", name, "addr", "add", f"{self.address(host)}/24", "dev", "eth0")
                run("ip", "-n", name, "link", "set", "eth0", "up")
                run("ip", "-n", name, "link", "set", "lo", "up")
            self._rules()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in (*self.names, self._switch):
            delete(name)

    def use_cubic(self) -> None:
        """Make connections between the hosts use CUBIC, Linux's default, whatever the machine is configured with.

        Of the compared systems, only p2pkv avoids BBR, so a machine that defaults to it would handicap the others.
        """
        for name in self.names:
            run("ip", "-n", name, "route", "replace", "10.77.0.0/24", "dev", "eth0", "congctl", "cubic")

    def rate(self, host: int, bits_per_s: float | None, *, ingress: bool = False) -> None:
        """Limit a host's egress or ingress rate with a token bucket and a 20 ms queue. None removes the limit."""
        namespace = self._switch if ingress else self.names[host]
        interface = f"port{host}" if ingress else "eth0"
        device = ["ip", "netns", "exec", namespace, "tc", "qdisc"]
        if bits_per_s is None:
            run(*device, "del", "dev", interface, "root")
            return
        burst = max(16_384, int(bits_per_s / 8 / 1000))  # one millisecond of traffic
        limit = burst + int(bits_per_s / 8 * 0.02)
        bucket = ["tbf", "rate", f"{int(bits_per_s)}bit", "burst", str(burst), "limit", str(limit)]
        run(*device, "replace", "dev", interface, "root", *bucket)

    def loss(self, share: float) -> None:
        """Drop the given share of the packets that each host receives from other hosts."""
        self._loss = share
        self._rules()

    def cut(self, source: int, to: int) -> None:
        """Drop all packets from host ``source`` to host ``to``, in that direction only."""
        self._cuts.add((source, to))
        self._rules([to])

    def partition(self, some: Iterable[int], others: Iterable[int]) -> None:
        """Partition two groups of hosts from each other, in both directions."""
        others = list(others)
        for a in some:
            self._cuts |= {(a, b) for b in others} | {(b, a) for b in others}
        self._rules()

    def heal(self) -> None:
        """Restore connectivity between all hosts by removing the partition rules. Random packet loss stays in
        effect."""
        self._cuts.clear()
        self._rules()

    def _rules(self, hosts: Iterable[int] | None = None) -> None:
        for host in range(len(self.names)) if hosts is None else hosts:
            lines = ["table inet test", "delete table inet test", "table inet test {", "chain input {"]
            lines.append("type filter hook input priority 0;")
            lines += [f"ip saddr {self.address(source)} drop;" for source, to in self._cuts if to == host]
            if self._loss:
                lines.append(f'iifname "eth0" numgen random mod 1000 < {int(self._loss * 1000)} drop;')
            lines += ["}", "}"]
            done = subprocess.run(
                [*self.prefix(host), "nft", "-f", "-"],
                input="\n".join(lines),
                capture_output=True,
                text=True,
                check=False,
            )
            if done.returncode != 0:
                raise P2PKVError("nft failed", reason=done.stderr.strip())
