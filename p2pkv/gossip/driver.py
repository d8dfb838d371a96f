"""Runs the gossip protocol on asyncio, and manages its sockets, timers and encryption keys.

This module makes no protocol decisions. It passes received datagrams and messages to the protocol state machine
(``core/gossip.hpp``), and performs the I/O that the state machine requests. Everything runs on one event loop thread,
including callbacks, which must not block.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import socket
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from time import monotonic
from typing import Final, TypeVar, cast

import msgspec

from p2pkv import __version__
from p2pkv.config import Peer as PeerSettings
from p2pkv.config import is_loopback, parse_size
from p2pkv.errors import P2PKVError
from p2pkv.file_threads import FileThreads
from p2pkv.gossip._gossip import Gossip
from p2pkv.gossip.addresses import WILDCARDS, bare, format_address, incarnation_of
from p2pkv.gossip.auth import keyfile, keyring
from p2pkv.gossip.auth.sealed import Incarnation, Opener, Sealer
from p2pkv.gossip.auth.watched import WatchedFiles
from p2pkv.gossip.cell import Cell
from p2pkv.gossip.discovery import Discovery, NamedSeeds, from_settings
from p2pkv.gossip.index_budget import OWN_SLOT, IndexBudget, sampling_of
from p2pkv.gossip.joining import JoinFailure, SeedMonitor, UnmetSeed, probe_seed, unreachable
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.gossip.net import sockets
from p2pkv.gossip.net.control import PeerConnections
from p2pkv.gossip.net.datagrams import Datagrams
from p2pkv.gossip.net.link import PeerLink
from p2pkv.gossip.net.requests import Answer, Handler, Requests
from p2pkv.gossip.own_address import advertised, own_host
from p2pkv.gossip.release_check import ReleaseCheck
from p2pkv.gossip.tasks import Tasks
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.ownership import KEYS_PER_DELTA, Delta, OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import NodeId
from p2pkv.wire.codec import pack
from p2pkv.wire.peer import OBSERVER, Address, Examine, Examined, Hello, NodeMetadata
from p2pkv.wire.pool import FEATURE as POOL
from p2pkv.wire.releases import UPGRADE_HINT

SLOW_TICK_S: Final = 1.0
"""Interval in seconds for closing idle connections, refreshing DNS names, checking watched files and dividing the
index budget.
"""
TIMER_SLACK_S: Final = 0.0015
"""uvloop rounds its clock and each delay to milliseconds. A timer that fired early would spin until it is due."""
DELTAS_PER_FLUSH: Final = 64
"""Maximum number of block index deltas (batches of index changes) that this node gossips per flush interval. Remaining
deltas are sent in later intervals. The limit allows about 100,000 index changes per second.
"""
DELTAS_RECEIVED_PER_S: Final = 20_000
"""Maximum number of block index deltas per second that a node should receive from all peers combined. Processing this
many takes half a CPU core. Each sender limits itself to an equal share.
"""
NACK_SPAN: Final = 64
"""The largest gap, in deltas, that a peer repairs with NACKs instead of a snapshot (``core/repair.cpp``)."""
VERSION_S: Final = 2.0
"""Timeout in seconds for asking a peer for its version."""
_EVENT_LOG_LINES: Final = {
    "met": "peer {name} joined from {address} (epoch {number})",
    "renewed": "peer {name} restarted (epoch {number})",
    "shown": "synced the index of peer {name}: {entries} entries",
    "hidden": "stopped using the index of peer {name}: {text}",
    "left": "peer {name} left the cell",
    "purged": "removed peer {name} from the member table: not alive for {purge_s:g} s",
}
"""Log line templates for membership events, by event kind."""
_ROUTINE_HIDE_REASONS: Final = {"left": "the peer is shutting down", "forgotten": "the peer restarted"}
"""Log messages for the routine reasons why this node stops using a peer's block index, such as a shutdown or restart of
the peer. Keyed by the gossip protocol's reason code.
"""

M = TypeVar("M", bound=msgspec.Struct)

log = logging.getLogger("p2pkv.gossip")


class PeerNetwork:
    """Manages this node's membership in the cell and its connections to peers.

    Args:
        settings: the ``peer`` section of the configuration.
        cell: the cell's name. Nodes of other cells are rejected.
        card: this node's metadata. The address and instance fields are filled in automatically.
        log: the log of changes to the set of KV blocks that this node holds. Changes must be timestamped with the
            monotonic clock. Once the log releases a change for publication, the change is gossiped within ``flush_ms``.
        index: the block index that receives the peers' entries. The index identifies peers by slot numbers, which
            :meth:`slot_node` maps to node ids.
        renew: callback for when peers have recorded a higher epoch (restart counter) for this node than its current
            epoch. The callback receives the peers' epoch, and must persist and return a higher epoch. The default
            increments the epoch without persisting it. It runs in a thread.
        on_peer_change: callback for a change of a peer's liveness state or metadata, but not of its blocks.
        on_data_connection: callback that takes ownership of an accepted data connection's non-blocking socket. No bytes
            after its HELLO have been read.
        load_bytes: callback that returns the bytes that this node is serving to peers. The value is gossiped.

    Raises:
        ConfigError: the key file or the TLS certificates are invalid.
    """

    def __init__(
        self,
        *,
        settings: PeerSettings,
        cell: str,
        card: NodeMetadata,
        log: OwnershipLog,
        index: PrefixIndex,
        renew: Callable[[int], int] | None = None,
        on_peer_change: Callable[[PeerView], None] = lambda _: None,
        on_data_connection: Callable[[socket.socket, Hello], None] = lambda sock, _: sock.close(),
        load_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self.changes = 0
        """A counter that is incremented whenever cluster membership changes, or when a peer's liveness state or
        metadata changes.
        """
        self.port = 0
        """The bound TCP and UDP port, or 0 before :meth:`start`."""
        self.counters: Counter[str] = Counter()
        self._settings = settings
        self._log = log
        self._index = index
        self._on_peer_change = on_peer_change
        self._load_bytes = load_bytes
        self._renew = renew or (lambda beyond: beyond + 1)
        self._budget = IndexBudget(parse_size(settings.index_budget, key="peer.index_budget"), index, log)
        card = self._budget.updated(msgspec.structs.replace(card, instance=card.instance or secrets.randbits(63) | 1))
        card = msgspec.structs.replace(card, version=__version__)
        self._card_number = 0
        self._core = Gossip(
            {
                "flush_s": settings.flush_ms / 1e3,
                "heartbeat_s": settings.heartbeat_ms / 1e3,
                "silence_s": settings.silence_ms / 1e3,
                "frames_per_s": settings.frames_per_s,
                "purge_s": settings.purge_s,
                "members_max": settings.members_max,
            },
            incarnation_of(card), index.entries, log.entries, secrets.randbits(64),
        )  # fmt: skip
        self.cell = Cell(cell, card, self._core, index, settings.members_max, self.counters)
        self.files = WatchedFiles(self.counters)
        """The keys and certificates that are reloaded while the network runs. Other components add theirs."""
        ring = keyring.public()
        if settings.keys:
            self.files.add(keys := keyfile.watch(settings.keys, self._use_keys))
            ring = keys.value
        self._sealer = Sealer(ring, cell, incarnation_of(card))
        self._opener = Opener(ring, cell, monotonic())
        self._tasks = Tasks()
        self._requests = Requests(self._tasks, self.counters)
        self._control = PeerConnections(
            settings, self.cell, self._sealer, self._opener, requests=self._requests, on_message=self._on_message,
            on_lost=self._connection_lost, on_data=on_data_connection, counters=self.counters,
        )  # fmt: skip
        if self._control.tls is not None:
            self.files.add(self._control.tls.contexts)
        self._renewing = Tasks()
        self._release_check = ReleaseCheck(self.cell, self._examine, self._refuse)
        self._limited_log = LimitedLog()
        self._joining = SeedMonitor(self._diagnose_seed, self._tasks)
        self._datagrams: Datagrams
        self._sources: list[Discovery] = []
        self._bound_host = ""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._seed_hosts: list[str] = []
        self._alive_before = 0
        self._slow_at = 0.0
        self._announces = True
        self._processing = False
        self._stopping = False
        self.peers = self.cell.peers
        self.peer = self.cell.peer
        self.card_of = self.cell.card_of
        self.link = self._control.link
        self.reach = self._control.reach
        self.open_data = self._control.open_data

    # --- lifecycle

    async def publish_backlog(self, peers: int) -> None:
        """Publish the blocks that survived a restart at once, after ``start(announce=False)``.

        Peers then fetch them as one snapshot, whereas deltas take 20 s or more per million blocks. ``peers`` is the
        expected number of other agents, or 0 if it is unknown. Blocks beyond an equal share of the index budget follow
        as deltas, once the real share is known.
        """
        share = self._budget.equal_share(peers) if peers else 0
        last = deque[Delta](maxlen=NACK_SPAN)
        while (most := min(DELTAS_PER_FLUSH, (share - len(self._log)) // KEYS_PER_DELTA)) > 0:
            if not (deltas := self._log.poll(math.inf, deltas_max=most)):
                break
            last += deltas
            await asyncio.sleep(0)
        for delta in last:
            self._core.publish(delta.seq, delta.checksum, delta.keys_by_tier)
        self._announces = True

    async def start(self, *, announce: bool = True) -> None:
        """Bind the peer port and start discovery. Peers can connect once this returns.

        Without ``announce``, peers learn of no blocks until :meth:`publish_backlog`.

        Raises:
            ConfigError: the port is in use, the host is not an address of this machine, or a seed is malformed.
        """
        settings, self._announces = self._settings, announce
        listener, udp = sockets.listen(settings.host, settings.port)
        self._bound_host, self.port = listener.getsockname()[:2]
        advertised_address = address = advertised(settings, self.port)
        if address.host in WILDCARDS:  # receivers substitute the source address that they observe
            address = Address(own_host(self._bound_host), address.port)
            if is_loopback(address.host):
                log.warning("found no address at which other hosts can reach this node; set peer.advertise")
        self.cell.card = msgspec.structs.replace(self.card, address=address)
        self._core.start(monotonic(), format_address(advertised_address))
        self._datagrams = Datagrams(
            udp, sealer=self._sealer, opener=self._opener, take=self._on_frame, taken=self._process_output,
            counters=self.counters,
        )  # fmt: skip
        self._control.listen(listener)
        self._publish_metadata()
        self._process_output()
        try:
            self._sources = from_settings(
                settings,
                cell=self.cell.name,
                node=self.card.node,
                address=advertised_address,
                alone=self.is_alone,
                unmet=lambda: self._core.unmet(monotonic()),
            )
            for number, source in enumerate(self._sources):
                await source.start(partial(self._on_seeds, number))
        except BaseException:
            await self.stop(0.0)
            raise

    def leave(self) -> None:
        """Announce that this node is leaving the cluster, so that peers immediately drop the node's entries from their
        block indexes. Idempotent.

        New connections are rejected. Existing connections stay open until :meth:`stop`, so that peers can finish
        reading KV blocks and release their leases on those blocks.
        """
        if not self.cell.leaving:
            self.cell.leaving = True
            self._core.leave(monotonic())
            self._process_output()

    async def stop(self, deadline_s: float = 1.0) -> None:
        """Leave the cell, if :meth:`leave` has not been called, and close all sockets. Idempotent.

        Takes at most about ``deadline_s``.
        """
        if self._stopping or not self.port:
            return
        self.leave()
        self._stopping = True
        if self._timer is not None:
            self._timer.cancel()
        await self._renewing.stop()
        await self._release_check.stop()
        await self.files.stop()
        for source in self._sources:
            await source.stop()
        for _ in range(2):  # repeat LEAVE, which may be lost; duplicates are harmless
            self._core.on_timer(self._core.next_timer)
            self._process_output()
        await self._tasks.stop()
        await self._control.stop(deadline_s)
        await self._datagrams.stop()

    # --- public interface

    @property
    def card(self) -> NodeMetadata:
        """This node's metadata, including its bound address."""
        return self.cell.card

    def set_card(self, card: NodeMetadata) -> None:
        """Update this node's metadata and gossip it to all peers. The identity and peer address do not change."""
        own = self.card
        card = msgspec.structs.replace(card, node=own.node, epoch=own.epoch, address=own.address, instance=own.instance)
        card = msgspec.structs.replace(card, version=own.version)
        if card == own:
            return
        self.cell.card = card
        self._publish_metadata()
        self._process_output()

    def _publish_metadata(self) -> None:
        self._card_number += 1
        self._core.set_card(monotonic(), self._card_number, pack(self.card), pack(bare(self.card)))

    @property
    def synced(self) -> bool:
        """Whether this node has synced the block index of every known peer. If seed nodes are configured, at least one
        peer must also be alive.
        """
        return self.cell.synced

    def unmet_seeds(self) -> list[UnmetSeed]:
        """Return the seed nodes through which this node failed to join the cell. Seeds whose failure has not been
        diagnosed yet are omitted.
        """
        return list(self._joining)

    def join_problems(self) -> list[UnmetSeed]:
        """Return the unmet seeds that need attention. A node with peers omits those that may be deleted pods."""
        alone = self.is_alone()
        return [seed for seed in self._joining if alone or not seed.may_be_deleted]

    @property
    def awaits_dns(self) -> bool:
        """Whether the seeds from DNS have not arrived yet, or may be outdated."""
        return any(source.in_doubt for source in self._named_sources())

    @property
    def has_unresolved_seeds(self) -> bool:
        """Whether a seed's name has no address."""
        return any(source.has_unresolved_names for source in self._named_sources())

    def greet(self, addresses: Sequence[str]) -> None:
        """Try to join through addresses for ``peer.purge_s``. They are not seeds, so failures are not reported."""
        for listed in addresses, ():  # the core keeps trying an address that its source has withdrawn
            self._core.on_seeds(monotonic(), len(self._sources), listed)
        self._process_output()

    def _named_sources(self) -> list[NamedSeeds]:
        return [source for source in self._sources if isinstance(source, NamedSeeds)]

    def is_alone(self) -> bool:
        """Return whether no other agent is alive. Routers do not count, because new agents do not look for them."""
        peers = (self.peer(node) for node, *_ in self._core.members())
        return not any(peer and peer.alive and OBSERVER not in peer.card.features for peer in peers)

    def label(self, node_id: int) -> str:
        """Return a node's name and ID for log lines, or only its ID if its name is unknown."""
        return self.cell.label(node_id)

    def load_of(self, node_id: int) -> int:
        """Return the number of bytes that a peer last reported it is serving, rounded down to a whole MiB. Return 0 if
        the report is missing or stale.
        """
        return self._core.load_of(node_id, monotonic()) << 20

    def slot_node(self, slot: int) -> NodeId | None:
        """Return the id of the node that a slot number in the block index refers to, or None if the slot is unused.
        Slot 0 is the local node.

        A slot number is reused only after the block index has dropped the previous node's entries.
        """
        node = self.card.node if slot == OWN_SLOT else self._core.node_at(slot)
        return NodeId(node) if node else None

    def live_with(self, feature: str) -> list[PeerView]:
        """Return the live peers that advertise a feature."""
        return [peer for peer in self.peers() if peer.alive and feature in peer.card.features]

    def supports(self, node: int, feature: str) -> bool:
        """Return whether a node is a live peer that advertises a feature."""
        peer = self.peer(node)
        return peer is not None and peer.alive and feature in peer.card.features

    def in_pool(self, peer: PeerView) -> bool:
        """Return whether a peer shares its memory with this node's rack. The peer need not be alive.

        A pool ends at its rack, so that it adds no traffic to uplinks.
        """
        return POOL in peer.card.features and peer.card.rack == self.card.rack

    async def call(
        self, node: int, request: msgspec.Struct, response: type[M], timeout_s: float, *, connect_s: float | None = None
    ) -> M:
        """Send a request to a peer, connecting first if necessary, and return its response.

        Args:
            response: the type with which the protocol answers the request.
            timeout_s: the limit for the whole call, including the time to connect.
            connect_s: a shorter limit for connecting, for requests whose response may take long.

        Raises:
            P2PKVError: the peer cannot be reached, refuses the request, or does not respond in time.
        """
        began = monotonic()
        link = await self.reach(node, timeout_s if connect_s is None else min(connect_s, timeout_s))
        answer = await link.request(request, max(0.0, round(timeout_s - (monotonic() - began), 3)))
        assert isinstance(answer, response)  # the link rejects any other type than the protocol's
        return answer

    def on(self, message_type: type[M], handler: Callable[[PeerLink, M], Awaitable[Answer] | Answer]) -> None:
        """Register the handler for one type of peer request, such as PIN, RELEASE or NIXL_CONNECT.

        The handler is called as ``handler(link, message)``. ``link`` is the control connection on which the request
        arrived, and the same object is passed until that connection closes. The handler returns the reply, an awaitable
        that yields the reply, or None to send no reply. If the handler raises P2PKVError, the error is sent to the peer
        as the reply.
        """
        self._requests.handlers[message_type] = cast(Handler, handler)

    def announce_soon(self) -> None:
        """Publish this node's new blocks with the next flush, as removals are."""
        self._log.expedite(monotonic())

    def stats(self) -> dict[str, int]:
        """Return gossip statistics by name: cumulative counters since startup, and the current numbers of peers,
        connections and queued bytes.
        """
        return {
            **(Counter(self._core.counts) + self.counters),  # both have a "malformed" counter
            "peers": len(self._core.members()),
            "peers_alive": self._core.alive,
            "connections": len(self._control.links),
            "queued_bytes": sum(link.queued_bytes for link in self._control.links),
        }

    # --- events

    def _on_frame(self, incarnation: Incarnation, source: str, payload: bytes) -> None:
        now = monotonic()
        if self.cell.old_peers.on_contact(incarnation, now) is None:
            self._core.on_frame(now, incarnation, source, payload)

    def _on_message(self, incarnation: Incarnation, payload: bytes) -> None:
        self._core.on_message(monotonic(), incarnation, payload)
        self._process_output()

    def _connection_lost(self, node: int) -> None:
        self._core.on_lost(monotonic(), node)
        self._process_output()

    def _on_seeds(self, source: int, addresses: list[Address]) -> None:
        self._core.on_seeds(monotonic(), source, [format_address(address) for address in addresses])
        if addresses:
            self._seed_hosts = [address.host for address in addresses]
            self._update_own_host()
        self._process_output()

    def _update_own_host(self) -> None:
        if self._bound_host in WILDCARDS and not self._settings.advertise:
            # The route to the seeds shows which of this host's networks the cell is on.
            host = own_host(self._bound_host, self._seed_hosts)
            if host != self.card.address.host:
                self.cell.card = msgspec.structs.replace(self.card, address=Address(host, self.port))
                self._publish_metadata()

    async def _diagnose_seed(self, address: str) -> JoinFailure | None:
        if any(peer.address == address for peer in self.cell.old_peers):
            return JoinFailure.PROTOCOL
        return unreachable(self._bound_host, address) or await probe_seed(
            self._control.handshake, address, self.cell.knows
        )

    def _on_timer(self) -> None:
        self._timer_at = float("inf")
        now = monotonic()
        self._core.set_load(self._load_bytes() >> 20)
        if self._core.flush_due(now) and self._announces and not self.cell.leaving:
            if (card := self._budget.updated(self.card)) is not self.card:
                self.cell.card = card
                self._publish_metadata()
            share = int(DELTAS_RECEIVED_PER_S * self._core.flush_s / max(1, self._core.alive))
            for delta in self._log.poll(now, deltas_max=max(1, min(DELTAS_PER_FLUSH, share))):
                self._core.publish(delta.seq, delta.checksum, delta.keys_by_tier)
        self._core.on_timer(now)
        if now >= self._slow_at:
            self._slow_at = now + SLOW_TICK_S
            self._control.tick()
            self.cell.old_peers.tick(now)
            self._release_check.tick()
            self._budget.tick(self.peers(), now)
            unconfirmed = {address for source in self._named_sources() for address in source.unconfirmed()}
            self._joining.tick(now, self._core.unmet(now), alone=self.is_alone(), unconfirmed=unconfirmed)
            self._datagrams.refresh()
            self.files.tick()
            if self._core.alive > self._alive_before:  # the cell's network may have come up only now
                self._update_own_host()
            self._alive_before = self._core.alive
        self._process_output()

    def _use_keys(self, ring: keyring.Keyring) -> None:
        self._sealer.keyring = self._opener.keyring = ring

    # --- effects

    def _process_output(self) -> None:
        """Send the gossip protocol's pending datagrams and TCP messages, handle its pending events, and schedule its
        next timer.
        """
        if self._processing or not self.port:
            return
        self._processing = True
        try:
            while self._core.pending:
                frames, messages, events = self._core.take()
                self._datagrams.send(frames)
                for payload, address in messages:
                    self._control.send(address, payload)
                for event in events:
                    self._on_event(*event)
        finally:
            self._processing = False
            self._schedule_timer()

    def _schedule_timer(self) -> None:
        due = self._core.next_timer
        if due < self._timer_at and not self._stopping:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = due
            loop, delay_s = asyncio.get_running_loop(), due - monotonic()
            self._timer = loop.call_later(delay_s + TIMER_SLACK_S if delay_s > 0 else 0, self._on_timer)

    def _on_event(self, kind: str, node: int, slot: int, number: int, text: str) -> None:
        if kind in ("warning", "error"):
            self._limited_log.emit(text, "", text, getattr(logging, kind.upper()))
            return
        if kind == "renew":
            if not self._renewing and not self.cell.leaving:
                self._renewing.start(self._new_incarnation(number), "p2pkv-new-epoch")
            return
        member = self.cell.member(node)
        address = member.address if member is not None else ""
        self._datagrams.moved(address)
        if kind in _EVENT_LOG_LINES:
            failure = kind == "hidden" and text not in _ROUTINE_HIDE_REASONS
            line = _EVENT_LOG_LINES[kind].format(
                name=self.cell.label(node), number=number, address=address, text=_ROUTINE_HIDE_REASONS.get(text, text),
                entries=self._index.count(slot), purge_s=self._settings.purge_s,
            )  # fmt: skip
            log.log(logging.WARNING if failure else logging.INFO, "%s", line)
        if kind == "met":
            self.cell.old_peers.on_joined(node)
        elif kind == "card":
            card = self.card_of(node)
            if card is not None:
                self._release_check.on_card(card)
            self._note_sampling(node)
        elif kind == "renewed":
            self._control.forget(node)
        elif kind == "purged":
            self.cell.forget(node)
        self._notify_peer_change(node)

    async def _examine(self, node: int) -> Examined:
        return await self.call(node, Examine(), Examined, VERSION_S)

    def _refuse(self, card: NodeMetadata, version: str) -> None:
        """Treat a peer as if it had left, and ignore it from now on."""
        now = monotonic()
        peer = self.cell.old_peers.add(card, version, now)
        self.counters["refused_old_release"] += 1
        self._limited_log.emit("release", peer.address, f"refused a peer: {peer.reason}. {UPGRADE_HINT}", logging.ERROR)
        self._core.on_refused(now, peer.incarnation, peer.address)
        self._control.disconnect(card.node, "its release is too old")
        self._process_output()

    def _note_sampling(self, node: int) -> None:
        """Tell the index which keys a peer announces, so that queries can infer the others."""
        if (peer := self.peer(node)) is not None and peer.state is not PeerState.LEFT:
            sampling = sampling_of(peer.card)
            self._index.set_sampling(peer.slot, sampling.stride, sampling.fastest_tier)

    def _notify_peer_change(self, node: int) -> None:
        self.changes += 1
        view = self.peer(node)
        if view is None:
            return
        try:
            self._on_peer_change(view)
        except Exception:
            log.exception("the on_peer_change callback failed for peer %s", self.cell.label(node))

    async def _new_incarnation(self, beyond: int) -> None:
        """Rejoin the cell with a new epoch greater than ``beyond``, and announce all of this node's blocks again."""
        try:
            epoch = await FileThreads("epoch").run(self._renew, beyond)
        except P2PKVError as error:
            log.error("cannot rejoin the cell: peers know a later epoch of this node, and advancing failed: %s", error)
            return
        if self.cell.leaving:
            return
        self.cell.card = msgspec.structs.replace(self.card, epoch=epoch, instance=secrets.randbits(63) | 1)
        self._log.restart(epoch)
        self._sealer.begin(self.cell.incarnation)
        self._core.restart(monotonic(), self.cell.incarnation)
        self._publish_metadata()
        self._process_output()
