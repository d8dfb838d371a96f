"""The ranks of an SGLang replica: which shard each one holds, and which prefixes all of them can restore."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from sglang.srt.runtime_context import get_parallel

from p2pkv.errors import ConfigError


class ParallelRank(NamedTuple):
    """A process's rank and world size in pipeline, context and tensor parallelism."""

    pp_rank: int
    pp_size: int
    cp_rank: int
    cp_size: int
    tp_rank: int
    tp_size: int
    dcp_size: int = 1
    """Number of consecutive tensor-parallel ranks that divide the tokens of a page (decode context parallelism)."""

    def shard(self, equal_ranks: int) -> ParallelRank:
        """Return the rank that holds this rank's pages in a replica that has no equal ranks.

        ``equal_ranks`` consecutive ranks, or groups of DCP ranks, hold the same pages of the pool.
        """
        group, dcp_rank = divmod(self.tp_rank, self.dcp_size)
        tp_rank = group // equal_ranks * self.dcp_size + dcp_rank
        return self._replace(tp_rank=tp_rank, tp_size=self.tp_size // equal_ranks)

    def equal_to(self, equal_ranks: int) -> list[int]:
        """Return the tensor-parallel ranks that have this rank's :meth:`shard`, including itself."""
        own = self.shard(equal_ranks)
        return [rank for rank in range(self.tp_size) if self._replace(tp_rank=rank).shard(equal_ranks) == own]

    @property
    def sizes(self) -> tuple[int, ...]:
        """The parallel sizes, as they appear in a block layout. The DCP size appears only if DCP is enabled."""
        sizes = (self.pp_size, self.cp_size, self.tp_size)
        return (*sizes, self.dcp_size) if self.dcp_size > 1 else sizes


class AttentionGroup:
    """The ranks that look up each request together through their linkers. They may be on different nodes.

    Raises:
        ConfigError: the linker does not support this parallelism.
    """

    def __init__(self, params: Any) -> None:
        if params.pp_size > 1:
            raise ConfigError(
                "p2pkv's linker does not support --pp-size: SGLang's stages would not agree on a prefix",
                hint="Use p2pkv's HiCache backend.",
            )
        self._tp_group = params.attn_tp_cache_group or params.tp_cache_group
        tp_rank, tp_size, dcp_size = 0, 1, get_parallel().attn_dcp_size
        if torch.distributed.is_initialized():
            tp_rank = torch.distributed.get_rank(self._tp_group)
            tp_size = torch.distributed.get_world_size(self._tp_group)
        if dcp_size > 1 and (tp_size % dcp_size or get_parallel().attn_dcp_rank != tp_rank % dcp_size):
            raise ConfigError(
                "p2pkv's linker requires each --dcp-size group to consist of consecutive attention-TP ranks",
                hint=f"Choose a --dcp-size that divides {tp_size}.",
            )
        self.rank = ParallelRank(0, 1, params.attn_cp_rank, params.attn_cp_size, tp_rank, tp_size, dcp_size)
        # The same groups, in the same order, over which SGLang's radix tree reduces the result of a lookup.
        attention_groups = _with_peers(params.attn_cp_cache_group, params.attn_tp_cache_group)
        self._groups = attention_groups or _with_peers(params.tp_cache_group)

    # Each of the following is a collective: every rank must call it on its scheduler thread, with equal shapes.

    def minimum(self, *votes: Sequence[int]) -> list[list[int]]:
        """Return the smallest value of any rank, for each element of several lists."""
        joined = np.array([value for vote in votes for value in vote], np.int64)
        values = iter(self._reduce(joined).tolist())
        return [list(itertools.islice(values, len(vote))) for vote in votes]

    def gather(self, own: torch.Tensor) -> list[torch.Tensor]:
        """Return the host tensor of each tensor-parallel rank in this rank's context-parallel shard."""
        if self.rank.tp_size == 1:
            return [own]
        gathered = [torch.empty_like(own) for _ in range(self.rank.tp_size)]
        torch.distributed.all_gather(gathered, own, group=self._tp_group)
        return gathered

    def intersect(self, mask: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
        """Return the elements that are set on every rank."""
        return self._reduce(mask.astype(np.int64)).astype(np.bool_)

    def all(self, condition: bool) -> bool:
        """Return whether a condition holds on every rank."""
        return bool(self.intersect(np.array([condition]))[0])

    def _reduce(self, values: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        for group in self._groups:
            torch.distributed.all_reduce(torch.from_numpy(values), op=torch.distributed.ReduceOp.MIN, group=group)
        return values


def _with_peers(*groups: Any) -> list[Any]:
    return [group for group in groups if group is not None and torch.distributed.get_world_size(group) > 1]
