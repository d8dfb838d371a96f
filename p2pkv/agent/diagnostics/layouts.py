"""Reports running engines of one model that cannot share blocks because their layouts differ, on any nodes."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from p2pkv.agent.tiers.layouts import Layouts
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.mismatches import GPU_ITEM, GROUPS_DIGEST, Mismatch, mismatches
from p2pkv.gossip.views import layouts_in_use
from p2pkv.monitor.findings import ERROR, NAMED_MAX, NOTE, WARNING, Finding, abbreviate
from p2pkv.query.kv_groups import PER_GROUP_FIELDS
from p2pkv.types import Layout
from p2pkv.wire.peer import NodeMetadata

log = logging.getLogger(__name__)

COMPARE_S: Final = 5.0
"""Interval in seconds between comparisons of the layouts. Each one updates the log and the metrics."""
UPDATE_S: Final = 300.0
"""Time in seconds for which a model's engines may disagree on updated weights without a pause. Replicas never get an
update at the same moment.
"""


class LayoutFindings:
    """Compares the layouts of the cell's running engines.

    The comparison is slow for a thousand nodes, so it runs in a thread, and only after the layouts or the peers have
    changed.

    Attributes:
        mismatches: the result of the latest comparison.
        by_peer: the fields that keep a peer's engines from sharing with this node's, for the peers that have any.
    """

    def __init__(self, network: PeerNetwork, layouts: Layouts) -> None:
        self._network = network
        self._layouts = layouts
        self._compared: tuple[int, NodeMetadata] | None = None
        self._found: dict[Mismatch, Finding] = {}
        self._updating_since: dict[str, float] = {}  # by model
        self.mismatches: dict[Mismatch, Finding] = {}
        self.by_peer: dict[int, list[str]] = {}

    async def now(self) -> list[Finding]:
        """Return the findings, and log those that are new."""
        self._publish_idle()
        network = self._network
        if self._compared != (now := (network.changes, own := network.card)):
            peers = {peer.label: peer.card for peer in network.peers() if peer.alive}
            self._found, self.by_peer = await asyncio.to_thread(
                lambda: (mismatches_in_use(peers | {network.label(own.node): own}), _by_peer(own, peers))
            )
            self._compared = now
        found = self._without_recent_updates(time.monotonic())
        # The nodes and values change throughout a rolling update, which is logged once.
        known = set(map(_subject, self.mismatches))
        for mismatch in [mismatch for mismatch in found if _subject(mismatch) not in known][:NAMED_MAX]:
            log.warning("%s. %s", found[mismatch].text, mismatch.advice)
        self.mismatches = found
        return list(self.mismatches.values())[:NAMED_MAX]

    def _without_recent_updates(self, now: float) -> dict[Mismatch, Finding]:
        updating = {mismatch.model for mismatch in self._found if mismatch.is_weight_update}
        self._updating_since = {model: self._updating_since.get(model, now) for model in updating}
        return {
            mismatch: finding
            for mismatch, finding in self._found.items()
            if not mismatch.is_weight_update or now - self._updating_since[mismatch.model] >= UPDATE_S
        }

    async def watch(self) -> None:
        """Compare the layouts periodically, so that logs and metrics stay current without a status request."""
        self._publish_idle()
        while True:
            await asyncio.sleep(COMPARE_S)
            await self.now()

    def _publish_idle(self) -> None:
        """Advertise which of this node's layouts no running engine uses."""
        card = self._network.card
        self._network.set_card(msgspec.structs.replace(card, idle_namespaces=self._layouts.idle_among(card.layouts)))


def mismatches_in_use(cards: Mapping[str, NodeMetadata]) -> dict[Mismatch, Finding]:
    """Return one mismatch and its finding for each pair of caches that running engines use, errors first."""
    layouts = {name: layouts_in_use(card) for name, card in cards.items()}
    found: dict[tuple[object, ...], tuple[Mismatch, Finding]] = {}
    compared = mismatches(layouts)
    if any(mismatch.gpus_differ for mismatch in compared):
        compared += _mismatches_on_equal_gpus(layouts)
    # Of an engine's KV cache groups, the one that differs most explains the mismatch best.
    for each in sorted(compared, key=lambda each: -len(_subject(each)[1])):
        found.setdefault(_cause(each), (each, _finding(each)))
    return dict(sorted(found.values(), key=lambda each: (ERROR, WARNING, NOTE).index(each[1].level)))


def _mismatches_on_equal_gpus(layouts: Mapping[str, Sequence[Layout]]) -> Iterator[Mismatch]:
    """Compare the layouts of each GPU architecture, because a comparison with another one would hide their faults."""
    prefix = GPU_ITEM.removeprefix("engine_format.") + "="
    by_gpu: dict[str, dict[str, list[Layout]]] = {}
    for node, node_layouts in layouts.items():
        for layout in node_layouts:
            gpu = next((item for item in layout.engine_format.split("/") if item.startswith(prefix)), "")
            by_gpu.setdefault(gpu, {}).setdefault(node, []).append(layout)
    for layouts_of_gpu in by_gpu.values():
        yield from mismatches(layouts_of_gpu)


def _by_peer(own: NodeMetadata, peers: Mapping[str, NodeMetadata]) -> dict[int, list[str]]:
    """Return the value of :attr:`LayoutFindings.by_peer`."""
    nodes_by_layouts: dict[frozenset[Layout], list[int]] = {}
    for card in peers.values():
        nodes_by_layouts.setdefault(frozenset(layouts_in_use(card)), []).append(card.node)
    found, ours = dict[int, list[str]](), layouts_in_use(own)
    for theirs, nodes in nodes_by_layouts.items():
        differing = mismatches({"here": ours, "there": list(theirs)})
        isolating = [mismatch for mismatch in differing if mismatch.isolates and not mismatch.is_weight_update]
        if fields := sorted({name for each in isolating for name in each.field_names}):
            found |= dict.fromkeys(nodes, fields)
    return found


def _subject(mismatch: Mismatch) -> tuple[str, frozenset[str]]:
    """Return the model of a mismatch, and the names of the fields and items that explain it."""
    return mismatch.model, frozenset(name for name, _, _ in mismatch.fields if name != GROUPS_DIGEST)


def _cause(mismatch: Mismatch) -> tuple[object, ...]:
    """Return a key that identifies the pair of caches in a mismatch, and is equal for all their KV cache groups.

    The key consists of the model and the differing fields that all groups have in common. If there are no such fields,
    the nodes identify the caches.
    """
    fields = tuple(
        (name, frozenset(values))
        for name, *values in mismatch.fields
        if name != GROUPS_DIGEST and name.partition(".")[0] not in PER_GROUP_FIELDS | {"order"}
    )
    return mismatch.model, fields or frozenset((mismatch.nodes, mismatch.others))


def _finding(mismatch: Mismatch) -> Finding:
    """Describe a mismatch. It is an error only if a setting cuts a node off from the model's usual layout.

    Layouts that coexist on a node are a warning. Two kinds of GPU are a note, because no setting lets them share.
    """
    shown, rest = mismatch.fields[:NAMED_MAX], mismatch.fields[NAMED_MAX:]
    values = "; ".join(f"{name} is {other} at the former, {usual} at the latter" for name, usual, other in shown)
    engines = f"engines on {abbreviate(mismatch.others)} and on {abbreviate(mismatch.nodes)}"
    text = f"{mismatch.model}: {engines} share no block: {values}"
    if rest:
        text += f"; also {', '.join(name for name, _, _ in rest)}"
    level = ERROR if mismatch.isolates else WARNING
    if mismatch.gpus_differ:
        level = NOTE
    return Finding(
        "hash-seeds-differ" if "hash_seed" in mismatch.field_names else "layouts-differ", level, text, mismatch.advice
    )
