"""Places retention leases on the nodes of the cell, and answers the requests of peers that place them here.

A lease goes to the node that already has most of its blocks, so that retention adds few copies. If that node has no
room, another one takes the lease and fetches the blocks. No node records where a lease is: a release goes to all.

A request is granted whole or refused. Room for its parts is first reserved under a temporary lease ID, which can be
revoked without touching what the lease has retained before. Only a node that fails between its reservation and its
grant can leave a refused request partly applied.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import random
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from itertools import compress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from p2pkv.agent.deletions.replica import Deletions
from p2pkv.agent.peers.bundle import Transfers
from p2pkv.agent.retention import kept, saved
from p2pkv.agent.retention.guard import STEP_BLOCKS, Guard
from p2pkv.agent.retention.releases import RecentReleases
from p2pkv.agent.retention.table import Entry, LeaseTable
from p2pkv.agent.retention.transit import TransitPins
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.config import Config
from p2pkv.errors import Busy, InvalidArgument, P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.tasks import Tasks
from p2pkv.gossip.views import PeerState
from p2pkv.index.hashing import index_keys
from p2pkv.types import Layout, Tier
from p2pkv.wire.deletions import ReleaseLease
from p2pkv.wire.retention import (
    FEATURE,
    EndLease,
    Grant,
    Granted,
    PlaceLease,
    Retained,
    RetentionEnded,
    Revoke,
    Revoked,
)

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S: Final = 1.5
FETCH_WAIT_S: Final = 0.5
"""Maximum time in seconds that a response waits for missing blocks. The fetch continues afterwards."""
PLACEMENT_S: Final = 4.0
"""Time in seconds after which no further node is asked to take a lease."""
HOLDERS_TRIED: Final = 4
"""Number of holders that are asked to take a lease. A renewal also looks for the lease's earlier node among them."""
OTHERS_TRIED: Final = 8
HAND_OVERS_MAX: Final = 16
"""Number of grants that a draining node has in flight."""
STALL_S: Final = 10.0
RESERVATION_MS: Final = 60_000
"""Duration of a reservation, which matters only if its revocation is lost."""
RESERVATION_PREFIX: Final = "reservation-"
HINT: Final = "Release other leases, or raise retention.share or retention.quotas."

Part = tuple[Layout, Sequence[bytes]]
"""Blocks of one cache, at most as many as fit in a message."""
_Ask = Callable[[int, Grant], Awaitable[Granted]]
_Response = TypeVar("_Response", bound=msgspec.Struct)


class Retention:
    """This node's retention service. Runs on the event loop thread.

    Attributes:
        table: the leases that this node holds.
        guard: the protection of their blocks.
        refused: the number of this node's requests that no node accepted, since the agent started.
        last_refusal: the reason for the latest of them.
    """

    def __init__(
        self,
        config: Config,
        *,
        state: NodeState,
        network: PeerNetwork,
        tiers: Tiers,
        transfers: Transfers,
        deletions: Deletions,
    ) -> None:
        self.guard = Guard(config, tiers, transfers.intake)
        self.table = LeaseTable(self.guard.remove, self._on_changed)
        self._kept = kept.KeptLeases(tiers.adoption.journal(kept.FILE, list[kept.Change])) if tiers.adoption else None
        self._resuming = Tasks()
        self.refused = 0
        self.last_refusal = ""
        self._ttl_max_ms = round(config.retention.ttl_max_s * 1000)
        self._state = state
        self._network = network
        self._tiers = tiers
        self._deletions = deletions
        self._admission = transfers.intake.admission
        self._usable = transfers.sources.peers.usable
        self._node = network.card.node
        self._transit = TransitPins(tiers, self.guard)
        self._releases = RecentReleases()
        self._handed_over: set[Entry] = set()
        self._latest: dict[tuple[str, str], asyncio.Event] = {}  # set when a lease's latest request has ended
        network.on(Grant, lambda link, grant: self._on_peer_grant(int(link.node_id), grant))
        network.on(Revoke, lambda _, revoke: self._on_revoke(revoke))
        network.on(
            PlaceLease,
            lambda _, place: self.retain(
                place.layout, place.keys, place.lease_id, place.ttl_ms, place.more, age_ms=place.age_ms
            ),
        )
        network.on(EndLease, lambda _, end: self.release(end.tenant, end.lease_id))

    # --- requests of this node's clients, and of routers

    async def retain(
        self,
        layout: Layout,
        hashes: Sequence[bytes],
        lease_id: str,
        ttl_ms: int,
        more: Sequence[Part] = (),
        *,
        age_ms: int | None = None,
    ) -> Retained:
        """Call :meth:`retain_parts`, and summarize its results under the first part's node."""
        placed = await self.retain_parts([(layout, hashes), *more], lease_id, ttl_ms, age_ms=age_ms)
        return Retained(placed[0].node, min(each.ttl_ms for each in placed), sum(each.blocks for each in placed))

    async def retain_parts(
        self, parts: Sequence[Part], lease_id: str, ttl_ms: int, *, age_ms: int | None = None
    ) -> list[Retained]:
        """Keep all parts somewhere in the cell, or none. The duration is capped at ``retention.ttl_max_s``.

        A request that was made ``age_ms`` ago keeps nothing if the lease has been released since.

        Raises:
            InvalidArgument: a part has no blocks, the parts' tenants differ, or the duration is 0.
            Busy: no node accepted one of the parts. What the lease retained before is unchanged.
        """
        if not ttl_ms or not all(hashes for _, hashes in parts) or len({layout.tenant for layout, _ in parts}) != 1:
            raise InvalidArgument("retention needs at least one block, one tenant and a duration of at least 1 ms")
        ttl_ms, tenant = min(ttl_ms, self._ttl_max_ms), parts[0][0].tenant
        reservation, reserved_on = RESERVATION_PREFIX + secrets.token_hex(8), list[int]()
        received_at = time.monotonic()

        async def ask(node: int, grant: Grant) -> Granted:
            age_now_ms = 0 if age_ms is None else age_ms + int((time.monotonic() - received_at) * 1000)
            return await self._grant(node, msgspec.structs.replace(grant, age_ms=min(age_now_ms, 0xFFFFFFFF)))

        async def reserve(node: int, grant: Grant) -> Granted:
            if node == self._node and len(parts) == 1:  # nothing can fail or time out after this
                return await ask(node, grant)
            short = msgspec.structs.replace(grant, lease_id=reservation, ttl_ms=RESERVATION_MS, reserves_for=lease_id)
            reserved_on.append(node)  # a node that times out may still act on the request
            try:
                return await self._grant(node, short)
            except Busy:
                reserved_on.pop()
                raise

        async with self._in_order(tenant, lease_id):
            stamp = round(time.time() * 1000) + ttl_ms
            grants = [Grant(layout, list(dict.fromkeys(hashes)), lease_id, ttl_ms, stamp) for layout, hashes in parts]
            holders = [self._holders(grant.layout.namespace, grant.keys) for grant in grants]
            # Unless a part is granted, this only unpins its blocks: a stamp of 0 ends no grant.
            revokes = [Revoke(tenant, lease_id, grant.layout.namespace, grant.keys) for grant in grants]
            try:
                places = [await self._place(*each, reserve) for each in zip(grants, holders, strict=True)]
                results = []
                for at, grant in enumerate(grants):
                    node, granted = places[at]
                    others = [other for other in holders[at] if other != node]
                    if node in reserved_on:
                        node, granted = await self._confirm(node, grant, reservation, others, ask)
                    taken, ends = list(compress(grant.keys, granted.protected)), stamp - (ttl_ms - granted.ttl_ms)
                    holders[at] = [other for other in others if other != node and taken]
                    revokes[at] = Revoke(tenant, lease_id, grant.layout.namespace, taken, ends, granted.ttl_ms)
                    results.append(Retained(node, granted.ttl_ms, len(taken)))
                return results
            finally:
                await asyncio.gather(
                    self._revoke_on(list(set(reserved_on)), Revoke(tenant, reservation)),
                    *map(self._revoke_on, holders, revokes),
                )

    async def release(self, tenant: str, lease_id: str) -> RetentionEnded:
        """End a lease on all nodes. One that is away ends its part when it returns."""
        async with self._in_order(tenant, lease_id):
            peers = [peer for peer in self._network.peers() if FEATURE in peer.card.features]
            results = await self._deletions.publish(ReleaseLease.of(tenant, lease_id))
        counts = [None if each is None else each.released_blocks for each in results.values()]
        unreachable = sum(peer.state is PeerState.UNREACHABLE for peer in peers)
        return RetentionEnded(sum(filter(None, counts)), counts.count(None) + unreachable)

    def release_here(self, tenant: str, lease_id: str) -> int:
        """End this node's part of a lease, and return its number of blocks."""
        return self._on_revoke(Revoke(tenant, lease_id)).blocks

    @contextlib.asynccontextmanager
    async def _in_order(self, tenant: str, lease_id: str) -> AsyncIterator[None]:
        """Wait for the lease's earlier requests, so that a release cannot overtake the request that it ends."""
        name, ended = (tenant, lease_id), asyncio.Event()
        previous, self._latest[name] = self._latest.get(name), ended
        try:
            if previous is not None:
                await previous.wait()
            yield
        finally:
            ended.set()
            if self._latest.get(name) is ended:
                del self._latest[name]

    def _holders(self, namespace: int, hashes: Sequence[bytes]) -> list[int]:
        """Return this node and the peers with the longest prefixes, in the order in which they should take a lease."""
        depths = {}
        for row in self._tiers.holders.index.match(index_keys(namespace, hashes)):
            node, depth = self._network.slot_node(row.node), sum(row.by_tier[: Tier.SSD])
            if depth and node is not None and node != self._node and self._can_take(node):
                depths[int(node)] = depth
        peers = sorted(depths, key=depths.__getitem__, reverse=True)[:HOLDERS_TRIED]
        # A borrowed copy does not count, because its home keeps another. Blocks that no peer has will be stored here.
        deepest = max(depths.values(), default=0)
        owned = self._tiers.store.core.owned(namespace, hashes[:deepest])
        on_disk = self._tiers.lower.present_on_disk(namespace, hashes[:deepest])
        depths[self._node] = sum(map(max, owned, on_disk)) + len(hashes) - deepest
        return sorted([self._node, *peers], key=depths.__getitem__, reverse=True)

    def _can_take(self, node: int) -> bool:
        return self._network.supports(node, FEATURE) and self._usable(node)

    def _candidates(self, holders: Sequence[int]) -> Iterator[int]:
        """Yield the holders, and then some other nodes of the pool in this rack."""
        yield from (node for node in holders if node != self._node or not self._state.draining)
        members = (int(peer.node) for peer in self._network.live_with(FEATURE) if self._network.in_pool(peer))
        nodes = [node for node in members if node not in holders and self._usable(node)]
        yield from random.sample(nodes, min(len(nodes), OTHERS_TRIED))

    async def _place(self, grant: Grant, holders: Sequence[int], ask: _Ask) -> tuple[int, Granted]:
        """Return the first node that accepts a grant, and its response."""
        reasons, until = [], time.monotonic() + PLACEMENT_S
        for node in self._candidates(holders):
            try:
                return node, await ask(node, grant)
            except P2PKVError as error:
                reasons.append(f"{self._network.label(node)}: {error.message}")
            if time.monotonic() > until:
                break
        self.last_refusal = reasons[0] if reasons else "this node is draining, and no peer supports retention"
        if not self.refused:
            log.warning("no node accepted a retention lease (%s); p2pkv status counts further ones", self.last_refusal)
        self.refused += 1
        raise Busy(f"none of {len(reasons)} nodes can retain the blocks; {self.last_refusal}", hint=HINT)

    async def _confirm(
        self, node: int, grant: Grant, reservation: str, others: Sequence[int], ask: _Ask
    ) -> tuple[int, Granted]:
        """Turn a node's reservation into a lease. If the node has failed since, place the grant elsewhere."""
        try:
            return node, await ask(node, msgspec.structs.replace(grant, reservation=reservation))
        except P2PKVError:
            return await self._place(grant, others, ask)

    async def _grant(self, node: int, grant: Grant) -> Granted:
        was_released = self._releases.released_after(grant.layout.tenant, grant.lease_id, -math.inf)
        # If the node has missed that release, it would end the new lease when it catches up.
        if was_released and node != self._node and not await self._deletions.sync(node):
            raise Busy("the node is starting")
        granted = await (self._on_grant(grant) if node == self._node else self._request(node, grant, Granted))
        if len(granted.protected) != len(grant.keys) or granted.ttl_ms > grant.ttl_ms:
            raise Busy("the node's response does not match the request")
        return granted

    async def _revoke_on(self, nodes: Sequence[int], revoke: Revoke) -> list[int | None]:
        return await asyncio.gather(*(self._revoke(node, revoke) for node in nodes))

    async def _revoke(self, node: int, revoke: Revoke) -> int | None:
        """Return the number of blocks that a node has released, or None if it did not respond."""
        try:
            revoked = self._on_revoke(revoke) if node == self._node else await self._request(node, revoke, Revoked)
        except P2PKVError:
            return None
        return revoked.blocks

    async def _request(self, node: int, message: msgspec.Struct, kind: type[_Response]) -> _Response:
        return await self._network.call(
            node, message, kind, REQUEST_TIMEOUT_S, connect_s=REQUEST_TIMEOUT_S - FETCH_WAIT_S
        )

    # --- the leases that this node holds

    def _on_peer_grant(self, sender: int, grant: Grant) -> Awaitable[Granted]:
        self._deletions.age_gossip.receive_from(sender, grant.layout)  # a draining node hands over old leases
        return self._on_grant(grant)

    def _on_grant(self, grant: Grant) -> Awaitable[Granted]:
        """Take a lease before returning, so that a REVOKE that follows on the connection cannot overtake it."""
        self._admission.check(grant.layout)
        if not grant.keys:
            raise InvalidArgument("the grant has no blocks")
        ttl_ms, namespace = min(grant.ttl_ms, self._ttl_max_ms), grant.layout.namespace
        if self._releases.released_after(grant.layout.tenant, grant.lease_id, time.monotonic() - grant.age_ms / 1000):
            return _nothing_granted(grant)
        hashes, stamp = list(dict.fromkeys(grant.keys)), max(0, grant.stamp - (grant.ttl_ms - ttl_ms))
        entry = Entry(grant.layout, namespace, grant.lease_id, hashes, stamp, time.monotonic() + ttl_ms / 1000)
        if not (reserved := self.table.has(grant.layout.tenant, grant.reservation)):
            try:
                self._check_room(dataclasses.replace(entry, lease_id=grant.reserves_for or grant.lease_id))
            except Busy:
                self._transit.add(grant.layout, grant.reserves_for or grant.lease_id, hashes)
                raise
        self._add(entry)
        return self._respond(grant, ttl_ms, wait=not reserved)

    async def _respond(self, grant: Grant, ttl_ms: int, *, wait: bool) -> Granted:
        namespace = grant.layout.namespace
        if 0 in (protected := self.guard.protected(namespace, grant.keys)) and wait:
            await self.guard.wait_for_fetch(namespace, FETCH_WAIT_S)
            protected = self.guard.protected(namespace, grant.keys)
        return Granted(protected, ttl_ms)

    def _check_room(self, entry: Entry) -> None:
        guard, layout = self.guard, entry.layout
        guard.check_room(layout, entry.namespace, entry.hashes)
        self.table.check_room(entry, guard.tenant_limit(layout.tenant) / max(1, guard.capacity_bytes))

    def _add(self, entry: Entry) -> None:
        hashes = entry.hashes  # the table drops those that the lease already retains for longer
        self._admission.accept(entry.layout)
        self.table.add(entry)
        self.guard.add(entry.layout, entry.namespace, hashes)

    def _on_revoke(self, revoke: Revoke) -> Revoked:
        self._transit.release(revoke.tenant, revoke.lease_id, revoke.namespace, revoke.keys)
        if not revoke.keys:
            if not revoke.lease_id.startswith(RESERVATION_PREFIX):
                self._releases.record(revoke.tenant, revoke.lease_id, time.monotonic())
            return Revoked(self.table.release(revoke.tenant, revoke.lease_id))
        until = time.monotonic() + revoke.ttl_ms / 1000
        return Revoked(
            self.table.trim(
                revoke.tenant, revoke.lease_id, revoke.namespace, revoke.keys, before=revoke.stamp, until=until
            )
        )

    def tick(self) -> None:
        """End the leases that have expired, and check the others' blocks. Called about once a second."""
        self.table.expire(time.monotonic())
        self.guard.tick()

    # --- drain and restart

    async def hand_over(self) -> None:
        """Place this draining node's leases on peers, and wait until they have the blocks.

        This node keeps its leases too, in case the drain is undone.
        """
        await self._resuming.wait(STALL_S)
        if len(self.table):
            await self._deletions.refresh()
        turns = asyncio.Semaphore(HAND_OVERS_MAX)
        async with asyncio.TaskGroup() as group:
            for entry in self._own():
                await turns.acquire()
                group.create_task(self._hand_over(entry, turns))

    async def _hand_over(self, entry: Entry, turns: asyncio.Semaphore) -> None:
        """Hand one lease over. The caller has acquired a turn, which ends when the lease has been placed."""
        try:
            if (grant := self._as_grant(entry)) is None:
                return
            holders = [node for node in self._holders(entry.namespace, grant.keys) if node != self._node]
            node, granted = await self._place(grant, holders, self._grant)
        except Busy:  # counted and logged as a refusal
            return
        finally:
            turns.release()
        taken, progress_at = 0, time.monotonic()
        while not all(compress(granted.protected, self.guard.protected(entry.namespace, grant.keys))):
            if sum(granted.protected) > taken:
                taken, progress_at = sum(granted.protected), time.monotonic()
            if time.monotonic() - progress_at > STALL_S:
                return
            await asyncio.sleep(FETCH_WAIT_S)
            async with turns:
                if (grant := self._as_grant(entry)) is None:
                    return
                try:
                    granted = await self._grant(node, grant)
                except P2PKVError:  # the drain reports the lease as left behind
                    return
        self._handed_over.add(entry)
        self._on_changed(entry)

    def undo_hand_over(self) -> None:
        """Take responsibility for all leases again, after a drain was undone."""
        self._handed_over.clear()
        self._keep_own()

    def leases_left(self) -> int:
        """Return the number of leases that the drain has not handed over completely."""
        return len({(each.layout.tenant, each.lease_id) for each in self.table if each not in self._handed_over})

    def _as_grant(self, entry: Entry) -> Grant | None:
        """Return the grant that continues an entry on another node, or None if the entry has ended."""
        ttl_ms = int((entry.expires_at - time.monotonic()) * 1000)
        return (
            Grant(entry.layout, entry.hashes, entry.lease_id, ttl_ms, entry.stamp)
            if entry.hashes and ttl_ms > 0
            else None
        )

    def restore(self, directory: Path | None) -> None:
        """Resume an earlier run's leases. Their blocks are protected at once, and the limits apply in the background.

        Call this before any block can be evicted, and recover the disk tier before the event loop runs again.
        """
        on_lost = self._tiers.blocks.discards.report
        entries = saved.take(directory, self._ttl_max_ms / 1000, on_lost) if directory is not None else []
        adopted = self._tiers.adoption is not None and self._tiers.adoption.cold is None
        if adopted and self._kept is not None:
            entries = self._kept.read(self._ttl_max_ms / 1000) or entries
        for entry in entries:
            self.guard.exempt(entry.namespace, entry.hashes)
            self.table.add(entry)
        self._keep_own()
        self._resuming.start(self._resume(entries, fetch=not adopted), "p2pkv-resume-leases")

    async def _resume(self, entries: Sequence[Entry], *, fetch: bool) -> None:
        """Pass restored entries to the guard. A block that adopted memory lacks was deleted, so it is not fetched."""
        dropped = done = 0
        for entry in (entry for entry in entries if entry.hashes):
            hashes = entry.hashes if fetch else self._stored(entry.namespace, entry.hashes)
            done += len(entry.hashes)
            try:
                if self._tiers.store.layout(entry.namespace) is None:
                    self._admission.accept(entry.layout)
                self.guard.check_room(entry.layout, entry.namespace, hashes, resumed=True)
            except P2PKVError as error:
                dropped, self.last_refusal = dropped + 1, error.problem
                self.table.discard(entry)
            else:
                if hashes:
                    self.guard.add(entry.layout, entry.namespace, hashes)
            if done >= STEP_BLOCKS:
                done = 0
                await asyncio.sleep(0)
        if dropped:
            self.refused += dropped
            log.warning("%d retention leases could not be resumed after the restart: %s", dropped, self.last_refusal)

    def _stored(self, namespace: int, hashes: Sequence[bytes]) -> list[bytes]:
        return list(compress(hashes, self._tiers.blocks.present(namespace, hashes)))

    def _own(self) -> list[Entry]:
        """Return the entries to resume after a restart. One that a peer has taken over may be released meanwhile."""
        return [each for each in self.table if each not in self._handed_over]

    def _keep_own(self) -> None:
        if self._kept is not None:
            self._kept.follow(self._own)

    def _on_changed(self, entry: Entry) -> None:
        if self._kept is not None:
            self._kept.record(entry, ended=not entry.hashes or entry in self._handed_over)

    async def stop(self) -> None:
        """Stop the background work."""
        await self._resuming.stop()
        await self.guard.stop()
        self._transit.clear()

    async def save(self, directory: Path | None) -> None:
        """Stop, and if the blocks are on disk, save the leases for a run that adopts no memory."""
        await self.stop()
        if directory is not None and self.guard.uses_disk and (own := self._own()):
            await saved.write(directory, own)


async def _nothing_granted(grant: Grant) -> Granted:
    return Granted(bytes(len(grant.keys)), 0)
