"""The sizes and the objective of the capacity scenarios. All lengths and times follow from the longest prompt."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from p2pkv.bench.fleet.layouts import FULL_SIZE, Kind, Layout
from p2pkv.bench.fleet.workloads import TOKENS_MAX
from p2pkv.errors import InvalidArgument

PACED_PROMPT_TOKENS: Final = 20_000
PACED_REPLICAS: Final = 3
HOST_OVER_GPU: Final = 1.5
"""With more host memory, running requests would fill the GPUs before an SSD has much to hold."""
HOST_PROMPTS: Final = 4.8
"""The default host memory of a replica, in longest prompts. More would need more requests than two cores can serve."""
HYBRID_MEMORY_FACTOR: Final = 2
"""A hybrid model's token is smaller, so memory holds more. That is about right for Gemma 3 27B, and low for others."""
FULL_TOKENS: Final = 160_000
"""The longest prompt at full size."""
FULL_OUTPUT_TOKENS: Final = 4_000
"""The longest answer at full size."""
FULL_TTFT_S: Final = 16.0
SESSIONS_MAX: Final = 8_192


@dataclass(frozen=True)
class Sizing:
    """What all points of one table have in common.

    Attributes:
        prompt_tokens: the longest prompt, with its output.
        host_tokens: the tokens that the host memory of all nodes holds together.
        ttft_s: the TTFT that nine in ten requests must meet.
        decode_per_s: the output tokens per second that nine in ten requests must reach.
        window_s: the measured time of a point, or None for each scenario's default.
        hosts_per_replica: the hosts that a paced replica spans.
    """

    prompt_tokens: int
    host_tokens: int
    gpus: int
    ttft_s: float
    decode_per_s: float
    window_s: float | None
    layout: Kind = Kind.DENSE
    hosts_per_replica: int = 1

    def __post_init__(self) -> None:
        if not 0 < self.decode_per_s < math.inf:
            raise InvalidArgument("--decode-speed must be a positive number")
        if self.layout is Kind.REPLICATED and self.hosts_per_replica > 1:
            reason = "vLLM's CPU platform assumes one rank per host when a replica spans hosts"
            raise InvalidArgument("--layout replicated cannot be combined with --hosts-per-replica", reason=reason)

    @property
    def scale(self) -> float:
        """The size of prompts, outputs and pauses, relative to the trace's."""
        return self.prompt_tokens / FULL_TOKENS

    @property
    def scaled_layout(self) -> Layout:
        """The model's KV cache groups, in proportion to the prompts."""
        return FULL_SIZE[self.layout].scaled(self.scale)

    @property
    def is_default_fleet(self) -> bool:
        """Whether the model is dense, and runs on several replicas of one host each."""
        return self.layout is Kind.DENSE and self.hosts_per_replica == 1 and self.gpus > 1

    @property
    def fleet(self) -> str:
        """A description of the paced model and its replicas."""
        replicas = "1 replica" if self.gpus == 1 else f"{self.gpus} replicas"
        hosts = f" of {self.hosts_per_replica} hosts" if self.hosts_per_replica > 1 else ""
        return f"{self.layout.value}, {replicas}{hosts}"

    @property
    def longest_answer_s(self) -> float:
        """The time of the longest answer at the slowest speed that meets the objective."""
        return self.ttft_s + FULL_OUTPUT_TOKENS * self.scale / self.decode_per_s

    @property
    def sessions_max(self) -> int:
        """The most sessions that the client can hold."""
        return min(SESSIONS_MAX, TOKENS_MAX // self.prompt_tokens)


def with_defaults(
    prompt_tokens: int,
    *,
    host_tokens: int | None,
    gpus: int,
    ttft_s: float | None,
    decode_per_s: float,
    window_s: float | None,
    layout: Kind = Kind.DENSE,
    hosts_per_replica: int = 1,
) -> Sizing:
    """Return the sizing for a longest prompt, with proportional defaults for the values that are None."""
    scale = prompt_tokens / FULL_TOKENS
    host_prompts = HOST_PROMPTS * (HYBRID_MEMORY_FACTOR if FULL_SIZE[layout].checkpoint_groups else 1)
    return Sizing(
        prompt_tokens=prompt_tokens,
        host_tokens=host_tokens or round(host_prompts * prompt_tokens * gpus),
        gpus=gpus,
        ttft_s=FULL_TTFT_S * scale if ttft_s is None else ttft_s,
        decode_per_s=decode_per_s,
        window_s=window_s,
        layout=layout,
        hosts_per_replica=hosts_per_replica,
    )
