"""The sizes and the objective of the capacity scenarios. All lengths and times follow from the longest prompt."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from p2pkv.bench.fleet.workloads import TOKENS_MAX
from p2pkv.errors import InvalidArgument

PACED_PROMPT_TOKENS: Final = 20_000
PACED_REPLICAS: Final = 3
HOST_OVER_GPU: Final = 1.5
"""With more host memory, running requests would fill the GPUs before an SSD has much to hold."""
HOST_PROMPTS: Final = 4.8
"""The default host memory of a replica, in longest prompts. More would need more requests than two cores can serve."""
FULL_TOKENS: Final = 160_000
"""The longest prompt at full size."""
FULL_OUTPUT_TOKENS: Final = 4_000
"""The longest answer at full size."""
FULL_TTFT_S: Final = 16.0
FULL_WINDOW_S: Final = 240.0
WINDOW_MIN_S: Final = 30.0
SESSIONS_MAX: Final = 8_192


@dataclass(frozen=True)
class Sizing:
    """What all points of one table have in common.

    Attributes:
        prompt_tokens: the longest prompt, with its output.
        host_tokens: the tokens that the host memory of all nodes holds together.
        ttft_s: the TTFT that nine in ten requests must meet.
        decode_per_s: the output tokens per second that nine in ten requests must reach.
        window_s: the measured time of a point.
    """

    prompt_tokens: int
    host_tokens: int
    gpus: int
    ttft_s: float
    decode_per_s: float
    window_s: float

    def __post_init__(self) -> None:
        if not 0 < self.decode_per_s < math.inf:
            raise InvalidArgument("--decode-speed must be a positive number")

    @property
    def scale(self) -> float:
        """The size of prompts, outputs and pauses, relative to the trace's."""
        return self.prompt_tokens / FULL_TOKENS

    @property
    def settle_s(self) -> float:
        """The time in which a fleet's queues adjust to a change."""
        return self.window_s / 4

    @property
    def drain_s(self) -> float:
        """The time that requests get to finish after a window. It allows the longest answer at the slowest speed."""
        return max(self.window_s, self.ttft_s + FULL_OUTPUT_TOKENS * self.scale / self.decode_per_s)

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
) -> Sizing:
    """Return the sizing for a longest prompt, with proportional defaults for the values that are None."""
    scale = prompt_tokens / FULL_TOKENS
    return Sizing(
        prompt_tokens=prompt_tokens,
        host_tokens=host_tokens or round(HOST_PROMPTS * prompt_tokens * gpus),
        gpus=gpus,
        ttft_s=FULL_TTFT_S * scale if ttft_s is None else ttft_s,
        decode_per_s=decode_per_s,
        window_s=window_s or max(WINDOW_MIN_S, FULL_WINDOW_S * scale),
    )
