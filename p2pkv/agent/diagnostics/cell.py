"""Derives cell-wide findings from the reports of all nodes. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import p2pkv
from p2pkv.agent.diagnostics.node import CLUSTER, by_level
from p2pkv.monitor.examiner import PeerExamination, name_of
from p2pkv.monitor.findings import ERROR, NOTE, WARNING, Finding, abbreviate

CLOCK_MS: Final = 1_000.0
"""Clock skew above which a warning is reported. Clocks synchronized by NTP differ by a few milliseconds."""
MTU_MIN: Final = 1_428
"""Minimum MTU that fits a 1,400-byte gossip datagram and its headers."""
LOSS_SHARE: Final = 0.01
FRAMES_MIN: Final = 300
LOST_MIN: Final = 20
"""Retransmission requests that do not indicate loss. A joining node misses what peers send before they know it."""
NOT_RELAYED: Final = frozenset({"no-engine", "peers-hidden"})
"""Names of the diagnostic findings that are omitted when peers' reports are merged into the cell-wide report. Each of
these findings either duplicates a cell-wide check or does not indicate a fault.
"""


def cell_findings(me: str, examined: Sequence[PeerExamination]) -> list[Finding]:
    """Return all cell-wide diagnostic findings, most severe first. ``me`` is the display name of the local node, which
    collected the other nodes' reports.
    """
    return by_level([*_links(me, examined), *_network(examined), *_versions(examined), *_peer_findings(examined)])


def _name(examined: PeerExamination) -> str:
    return name_of(examined.peer)


def _links(me: str, examined: Sequence[PeerExamination]) -> Iterator[Finding]:
    port_hint = (
        "Allow the peer port in both directions, for UDP and TCP: check security groups, firewalls, NetworkPolicies."
    )
    for each in examined:
        if each.answer is None and not each.peer.alive:
            text = f"{_name(each)} is unreachable over UDP and TCP: {each.why}"
            yield Finding("peers-hidden", ERROR, text, "Check that the node is up. On it, run: p2pkv status")
        elif each.answer is None:
            text = f"datagrams from {_name(each)} arrive, but TCP to it fails: {each.why}"
            yield Finding("one-way-link", ERROR, text, port_hint)
    # A starting node and its peers do not count each other as alive until their indexes are synced.
    examined = [each for each in examined if each.answer is None or each.answer.state != "starting"]
    # A node lists only some of its unreachable peers, so absence from its list proves nothing.
    names = {int(each.peer.node): _name(each) for each in examined if each.answer is not None}
    affected = {tuple(_name(each) for each in examined if each.answer is not None and not each.peer.alive): [me]}
    for each in examined:
        if each.answer is not None:
            unheard = [names[node] for node in sorted(each.answer.unheard) if node in names]
            affected.setdefault((*([] if each.answer.hears_you else [me]), *unheard), []).append(_name(each))
    for others, nodes in affected.items():  # one fault is one finding, however many nodes notice it
        if others:
            text = f"datagrams of {abbreviate(others)} do not reach {abbreviate(nodes)}, although TCP works"
            yield Finding("one-way-link", ERROR, text, port_hint)


def _network(examined: Sequence[PeerExamination]) -> Iterator[Finding]:
    for each in examined:
        if each.answer is None:
            continue
        if each.long_lost:
            text = f"large messages to {_name(each)} are lost: the path MTU is below the local MTU of {each.mtu}"
            todo = f"Set the same MTU on all hosts and switches. Test with: ping -M do -s 1472 {each.peer.address.host}"
            yield Finding("mtu-differs", ERROR, text, todo)
        elif each.mtu and each.answer.mtu and each.mtu != each.answer.mtu:
            text = f"the MTU to {_name(each)} is {each.mtu}, but {each.answer.mtu} in the other direction"
            yield Finding("mtu-differs", WARNING, text, "Set the same MTU on all hosts: ip link show")
        elif 0 < min(each.mtu, each.answer.mtu) < MTU_MIN:
            text = f"the MTU to {_name(each)} is {each.mtu}: datagrams are fragmented, which increases their loss rate"
            yield Finding("mtu-differs", NOTE, text, f"Set it to {MTU_MIN} or more: ip link show")
        if abs(each.clock_ms) > CLOCK_MS:
            direction = "ahead" if each.clock_ms > 0 else "behind"
            text = f"the clock of {_name(each)} is {abs(each.clock_ms) / 1e3:.1f} s {direction}"
            yield Finding("clocks-differ", WARNING, text, "Check that NTP is enabled on both nodes: timedatectl")
        if each.answer.frames > FRAMES_MIN and each.answer.lost > max(LOST_MIN, LOSS_SHARE * each.answer.frames):
            share = 100 * each.answer.lost / each.answer.frames
            text = f"{_name(each)} had to request a retransmission after {share:.1f} % of its gossip datagrams"
            yield Finding("datagrams-lost", WARNING, text, "On that node, run: ip -s link; nstat -az UdpRcvbufErrors")


def _versions(examined: Sequence[PeerExamination]) -> Iterator[Finding]:
    nodes: dict[str, list[str]] = {}
    for each in examined:
        if each.answer is not None:
            nodes.setdefault(each.answer.version, []).append(each.peer.label)
    if others := {version: names for version, names in nodes.items() if version != p2pkv.__version__}:
        versions = "; ".join(f"{abbreviate(names)}: {version}" for version, names in others.items())
        text = f"some nodes run a version other than this node's {p2pkv.__version__}: {versions}"
        yield Finding("version-skew", NOTE, text, "Finish the upgrade, agents before engines (docs/guide/nodes.md).")


def _peer_findings(examined: Sequence[PeerExamination]) -> Iterator[Finding]:
    for each in examined:
        for diagnostic in each.answer.ailments if each.answer is not None else ():
            if diagnostic.name not in NOT_RELAYED:
                level = diagnostic.level if diagnostic.level in (ERROR, WARNING) else NOTE
                todo = diagnostic.todo if diagnostic.todo != CLUSTER else "On that node, run: p2pkv doctor --cluster"
                yield Finding(diagnostic.name, level, f"{_name(each)}: {diagnostic.text}", todo)
