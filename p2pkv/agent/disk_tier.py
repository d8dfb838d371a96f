"""This node's disk tier: the store on the device, how it is read, what is written to it, and which keys it has."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from p2pkv.agent.demotion import Demotion, LatelyGone
from p2pkv.agent.quotas import Quotas
from p2pkv.agent.tier_reads import TierTransport
from p2pkv.config import Disk as DiskSettings
from p2pkv.config import parse_size
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.disks import Disks, OnDisk
from p2pkv.store.dram import Changes, DramStore
from p2pkv.transport.io import IoWorkers
from p2pkv.types import Tier

_SELF = 0


class DiskTier:
    """A :class:`~p2pkv.agent.blocks.TierBelow`. On the event loop's thread. Made by :meth:`open`."""

    tier = Tier.SSD

    def __init__(self, disk: Disks, transport: TierTransport[OnDisk], demotion: Demotion, quotas: Quotas) -> None:
        self.store = disk
        self.transport = transport
        self.demotion = demotion
        self._quotas = quotas
        self._deleting: asyncio.Task[None] | None = None
        self._keys = PrefixIndex(max_nodes=1)

    @classmethod
    async def open(
        cls,
        settings: DiskSettings,
        *,
        store: DramStore,
        arena: Arena,
        io: IoWorkers,
        lately_gone: LatelyGone,
        on_clear: Callable[[tuple[str, int]], None],
    ) -> DiskTier:
        """Open the directories, with what is in them.

        Raises:
            ConfigError: it cannot be used, and why.
        """
        capacity = parse_size(settings.capacity, key="disk.capacity")
        disk = await asyncio.to_thread(Disks, settings.path, capacity)
        transport = TierTransport("disk", disk, io, arena, threads=settings.threads * len(disk.all), on_clear=on_clear)
        demotion = Demotion(
            store,
            arena,
            disk,
            lately_gone,
            write=settings.write,
            write_max=parse_size(settings.write_max_per_day or "0", key="disk.write_max_per_day"),
            stop_s=settings.stop_s,
            devices=len(disk.all),
        )
        return cls(disk, transport, demotion, Quotas(settings.quotas, disk.capacity_bytes, key="disk.quotas"))

    def has(self, keys: bytes) -> Sequence[int]:
        """For each packed index key whether it is on the disk."""
        return self._keys.contains_any(keys)

    def take_changes(self) -> Changes:
        """Index keys that are not on the disk any more, and that are new there, since the last call."""
        changes = self.store.take_changes()
        self._keys.apply(_SELF, changes.gone, Tier.GONE)
        self._keys.apply(_SELF, changes.dram, Tier.SSD)
        return changes

    def tick(self) -> None:
        """Once a second or so: have tenants keep to their quotas."""
        self.store.say_if_deleted()
        if self._deleting is None and (excess := self._quotas.excess(self.store)):
            self._deleting = asyncio.get_running_loop().create_task(self._delete(excess))

    async def _delete(self, excess: dict[int, list[bytes]]) -> None:
        for namespace, keys in excess.items():
            await asyncio.to_thread(self.store.delete, namespace, keys)
        self._deleting = None

    async def stop(self) -> None:
        """Write down what is worth it, and close the directory."""
        await self.demotion.stop()
        if self._deleting is not None:
            await asyncio.wait([self._deleting])
        await self.transport.stop()
        await asyncio.to_thread(self.store.close)
