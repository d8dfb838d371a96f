"""The hardware, the engines and the load for which a plan is made."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum

from p2pkv.errors import InvalidArgument
from p2pkv.plan.kv_sizes import Ranks


class Engine(StrEnum):
    """An inference engine, with its recommended connector."""

    VLLM = "vllm"
    SGLANG = "sglang"


@dataclass(frozen=True, kw_only=True)
class Node:
    """One of the fleet's identical nodes. ``memory_bytes`` is the host memory that p2pkv may take."""

    gpus: int
    memory_bytes: int
    disks: tuple[str, ...] = ()
    disk_bytes: int | None = None
    link_bytes_per_s: float | None = None
    is_arm: bool = False


@dataclass(frozen=True, kw_only=True)
class Fleet:
    """Nodes whose GPUs all serve one model. Each data-parallel rank counts as an engine, as it has its own KV cache."""

    nodes: int
    node: Node
    engine: Engine = Engine.VLLM
    tp: int = 1
    pp: int = 1
    dp: int = 1
    dcp: int = 1

    def __post_init__(self) -> None:
        self._refuse_ambiguous_dp()
        gpus = self.nodes * self.node.gpus
        replica_gpus = self.tp * self.pp * self.dp
        if gpus % replica_gpus:
            hint = "Check --nodes and --gpus-per-node. A replica takes --tp times --pp times --dp GPUs."
            raise InvalidArgument("the GPUs do not form whole replicas", gpus=gpus, replica=replica_gpus, hint=hint)
        if self.tp % self.dcp:
            raise InvalidArgument("--tp must be a multiple of --dcp", tp=self.tp, dcp=self.dcp)

    def _refuse_ambiguous_dp(self) -> None:
        """SGLang's --dp divides the --tp GPUs if DP attention is on, and otherwise multiplies them."""
        may_be_dp_attention = self.engine is Engine.SGLANG and self.dp > 1 and self.tp % self.dp == 0
        if may_be_dp_attention:
            problem = f"in SGLang, --tp {self.tp} --dp {self.dp} can mean {self.tp} GPUs or {self.tp * self.dp}"
            hint = f"Omit --dp. Pass --tp {self.tp // self.dp} with DP attention, and --tp {self.tp} without it."
            raise InvalidArgument(problem, hint=hint)

    @property
    def ranks_per_token(self) -> Ranks:
        """The tensor-parallel ranks that hold a token's KV. Decode context parallelism spreads the tokens."""
        count = self.tp // self.dcp
        hosts = min(math.ceil(self.tp / self.node.gpus), count)
        if self.engine is Engine.SGLANG:
            return Ranks(count, hosts, stores_host_copies=True, stores_head_copies=self.dcp > 1)
        # Data-parallel ranks cannot run the trial request that proves heads equal.
        return Ranks(count, hosts, stores_head_copies=self.dp > 1)

    @property
    def engines(self) -> int:
        """The number of engines on all nodes."""
        return self.nodes * self.node.gpus // (self.tp * self.pp)

    @property
    def nodes_per_engine(self) -> int:
        """The number of nodes over which an engine's KV is spread."""
        return math.ceil(self.tp * self.pp / self.node.gpus)


@dataclass(frozen=True, kw_only=True)
class Load:
    """The sessions that should stay cached, the tokens of each, and how fast one engine prefills."""

    sessions: int
    tokens: int
    prefill_tokens_per_s: int | None = None
