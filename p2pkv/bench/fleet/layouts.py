"""The KV cache groups of the models that paced engines stand for."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from p2pkv.bench.fleet import pace

BLOCK_TOKENS_MIN: Final = 64
"""Smaller blocks would cost more CPU time per token than the fleet has."""


class Kind(enum.Enum):
    """What a model has beside its full attention. ``REPLICATED`` is dense, with more ranks than KV heads."""

    DENSE = "dense"
    WINDOW = "window"
    STATE = "state"
    REPLICATED = "replicated"


class Layout(NamedTuple):
    """A model's groups, which have pages of one size. The group with full attention is the last.

    Attributes:
        checkpoint_groups: the groups with a sliding window or a recurrent state.
        window_tokens: the length of a sliding window, or 0.
        state_tokens: the tokens of full attention whose KV is as large as one group's state, or 0.
        real_token_bytes: the KV of one token in the real model's layers with full attention.
        ranks_per_head: the tensor-parallel ranks that compute the same KV. Sizes count only one of their copies.
    """

    kind: Kind
    checkpoint_groups: int = 0
    window_tokens: int = 0
    state_tokens: int = 0
    real_token_bytes: int = pace.TOKEN_BYTES
    ranks_per_head: int = 1

    @property
    def block_tokens(self) -> int:
        """The block size. vLLM raises it until a page holds a state."""
        return self.state_tokens or BLOCK_TOKENS_MIN

    @property
    def checkpoint_blocks(self) -> int:
        """The blocks of each of the ``checkpoint_groups`` that a request needs to resume."""
        return 1 if self.state_tokens else self.window_tokens // self.block_tokens

    @property
    def checkpoint_tokens(self) -> int:
        """The size of a checkpoint in all groups, in tokens of full attention."""
        return self.checkpoint_groups * self.checkpoint_blocks * self.block_tokens

    def scaled(self, factor: float) -> Layout:
        """Return the layout whose checkpoints keep their proportion to prompts that are scaled by ``factor``."""
        return self._replace(
            window_tokens=_whole_blocks(self.window_tokens * factor),
            state_tokens=_whole_blocks(self.state_tokens * factor),
        )


def _whole_blocks(tokens: float) -> int:
    if not tokens:
        return 0
    return max(1, round(tokens / BLOCK_TOKENS_MIN)) * BLOCK_TOKENS_MIN


DENSE: Final = Layout(Kind.DENSE)
FULL_SIZE: Final = {
    Kind.DENSE: DENSE,
    # Gemma 3 27B: 52 layers with a window, and 10 with full attention, of 8 KiB per token each.
    Kind.WINDOW: Layout(Kind.WINDOW, checkpoint_groups=5, window_tokens=1_024, real_token_bytes=80 << 10),
    # Qwen3.5-35B-A3B: 30 recurrent layers, and 10 with full attention of 2 KiB per token each. A state in bfloat16 is
    # as large as 536 tokens. In float32, which is the model's default, it is twice that.
    Kind.STATE: Layout(Kind.STATE, checkpoint_groups=3, state_tokens=512, real_token_bytes=20 << 10),
    # Qwen3-235B on eight GPUs: 94 layers with four KV heads of 512 bytes per token each.
    Kind.REPLICATED: Layout(Kind.REPLICATED, real_token_bytes=188 << 10, ranks_per_head=2),
}
