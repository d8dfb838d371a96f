"""Confirms on the engine's pages that ranks are equal before they share a layout, and divides their saves.

Equal pages alone prove nothing, because dummy weights make all ranks equal. Only the ranks that ``replicated_heads``
has derived from the model are compared. Pools that SGLang itself takes for replicated need no confirmation.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from sglang.srt.mem_cache.hicache_storage import PoolTransfer

from p2pkv.connectors.link.notice import KeptCopiesNotice
from p2pkv.connectors.link.store import log
from p2pkv.connectors.pages.contents import PageContents, hold_same_heads
from p2pkv.connectors.sglang.arguments import current_arguments
from p2pkv.connectors.sglang.device_pools import DevicePool
from p2pkv.connectors.sglang.pools import RankPools
from p2pkv.connectors.sglang.ranks import AttentionGroup
from p2pkv.connectors.sglang.replicated_heads import Replication

COMPARED_PAGES: Final = 2
EARLY_COMPARISONS_MAX: Final = 16
"""Number of comparisons before the first offload. Each waits for the running forward pass."""

ReadyEvents = Callable[[], list[Any]]


class EqualRanks:
    """The ranks that hold the same pages as this one, for each pool.

    Every rank must call each method in the same order, on its scheduler thread. The constructor and the comparisons are
    collectives.

    Args:
        register: gives a pool the layout for another number of equal ranks.
    """

    def __init__(
        self,
        replication: Replication,
        ranks: AttentionGroup,
        devices: Mapping[str, DevicePool],
        cell: RankPools,
        register: Callable[[str, int], None],
    ) -> None:
        self._group = replication.group
        self._value_types = replication.value_types
        self._ranks = ranks
        self._devices = devices
        self._register = register
        self._counts = dict(replication.equal_ranks)
        replicated = [name for name, count in self._counts.items() if count > 1]
        self._unconfirmed = [] if self._group.rank_replicated else replicated
        arguments = current_arguments()
        # A decoder's ranks receive a request's pages at different times.
        self._comparisons_left = 0 if arguments.get("disaggregation_mode") == "decode" else EARLY_COMPARISONS_MAX
        self._has_new_request = False
        agent = hashlib.sha256(repr((arguments.get("node_rank"), cell.socket)).encode()).digest()
        self._agents = [each.tolist() for each in ranks.gather(torch.tensor(list(agent)))]
        self._saved_pages = {name: self._savers(count) for name, count in self._counts.items()}
        self._notice = KeptCopiesNotice(cell.socket, cell.name)
        if replication.problem:
            self._report(replication.problem)
        elif ranks.rank.cp_size > 1 and not _is_split_by_layers(self._group):
            self._report("context-parallel ranks are not compared with each other")

    @property
    def are_known(self) -> bool:
        """Whether the layouts of all pools are final, so that blocks may be loaded."""
        return not self._unconfirmed

    def close(self) -> None:
        """Withdraw the notice, if there is one."""
        self._notice.close()

    # --- saves

    def take_turn(self, name: str, pages: int) -> bool:
        """Assign a node's pages of a pool to the rank that has saved the fewest, and return whether that is this one.

        A node is not divided, because the agent recognizes an answer by stores that arrive in order.
        """
        saved_pages = self._saved_pages[name]
        rank = min(saved_pages, key=saved_pages.__getitem__)
        saved_pages[rank] += pages
        return rank == self._ranks.rank.tp_rank

    def is_first(self, name: str) -> bool:
        """Return whether this is the first of the ranks that hold its pages of a pool."""
        return min(self._saved_pages[name]) == self._ranks.rank.tp_rank

    def _savers(self, count: int) -> dict[int, int]:
        """Return a counter for each equal rank that has the first one's agent, so that one node gets a whole prompt."""
        equal = self._ranks.rank.equal_to(count)
        return {rank: 0 for rank in equal if self._agents[rank] == self._agents[equal[0]]}

    # --- confirmation

    def on_request(self) -> None:
        """Note that SGLang has queued a request."""
        self._has_new_request = True

    def compare_first_pages(self, ready_events: ReadyEvents) -> None:
        """Compare the pages that SGLang allocates first, if a new request waits for the result.

        They hold SGLang's warm-up request, which is too short to be offloaded.
        """
        if not (self._unconfirmed and self._has_new_request and self._comparisons_left):
            return
        self._has_new_request = False
        self._comparisons_left -= 1
        for name in list(self._unconfirmed):
            page_tokens = self._group.entry_map[name].page_size
            end_page = min(1 + COMPARED_PAGES, self._devices[name].slots)
            # Padding tokens write arbitrary values to page 0.
            self._compare(name, torch.arange(page_tokens, end_page * page_tokens), ready_events)

    def compare_offloaded(self, pools: Sequence[PoolTransfer], ready_events: ReadyEvents) -> None:
        """Decide on the layouts of an offload's pools, unless they are known."""
        for transfer in pools:
            name = transfer.name
            if name in self._unconfirmed:
                page_tokens = self._group.entry_map[name].page_size
                self._compare(name, transfer.host_indices[-COMPARED_PAGES * page_tokens :], ready_events)
            if name in self._unconfirmed:
                self._keep_copies(name, "a layer's computed pages are all zeros")

    def _compare(self, name: str, slots: torch.Tensor, ready_events: ReadyEvents) -> None:
        """Decide on a pool's layout, unless a rank's buffer has only zeros in these slots."""
        samples = self._sample(name, slots, ready_events)
        is_written = all(sample.any() for sample in samples.values())
        ((were_all_read, are_all_written),) = self._ranks.minimum([bool(samples), is_written])
        if not were_all_read:
            self._keep_copies(name, "a rank cannot read its pages")
        elif not are_all_written:
            return
        elif self._ranks.all(self._equals_first_rank(name, samples)):
            self._unconfirmed.remove(name)
            log.info(
                "p2pkv: %d ranks hold the same pages of the pool %s, and store them once", self._counts[name], name
            )
        else:
            self._keep_copies(name, "ranks that should hold the same KV head have different pages")

    def _equals_first_rank(self, name: str, samples: Mapping[int, torch.Tensor]) -> bool:
        """Exchange the ranks' samples, and compare each with that of the first rank that should be equal."""
        gathered = self._ranks.gather(torch.cat(list(samples.values())))
        first_rank = self._ranks.rank.equal_to(self._counts[name])[0]
        first_samples = gathered[first_rank].split([len(sample) for sample in samples.values()])
        for (at, own), first in zip(samples.items(), first_samples, strict=True):
            dtype = self._value_types.get(self._group.entry_map[name].kv_buffer[at].data_ptr())
            if not hold_same_heads([PageContents.of(first, dtype), PageContents.of(own, dtype)]):
                return False
        return True

    def _sample(self, name: str, slots: torch.Tensor, ready_events: ReadyEvents) -> dict[int, torch.Tensor]:
        """Return each buffer's bytes in some slots, or nothing after an error."""
        pool = self._devices[name]
        try:
            if pool.device.type != "cpu":
                for event in ready_events():
                    event.synchronize()
            return pool.sample(pool.rows(slots))
        except Exception:  # the other ranks wait for this one's vote
            log.exception("p2pkv: cannot read pages of SGLang's pool %s", name)
            return {}

    def _keep_copies(self, name: str, cause: str) -> None:
        self._unconfirmed.remove(name)
        self._counts[name] = 1
        self._saved_pages[name] = self._savers(1)
        self._register(name, 1)
        self._report(f"in the pool {name}, {cause}")

    def _report(self, problem: str) -> None:
        place = self._ranks.rank
        if not (place.cp_rank or place.tp_rank):
            self._notice.report(problem)


def _is_split_by_layers(group: Any) -> bool:
    """Return whether each context-parallel rank holds other layers. Otherwise they all hold the whole context."""
    return any(type(entry.device_pool).__name__ == "LayerSplitDSATokenToKVPool" for entry in group.entries)
