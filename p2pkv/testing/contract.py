"""The interface that a KV connector's author implements to run the conformance tests: a simulated engine (replica) that
prefills prompts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

BLOCK_TOKENS: Final = 16
BLOCK_BYTES: Final = 8192
"""Size in bytes of a KV block in the conformance tests: 2 layers x 2 (key and value) x 2 heads x 32 dimensions x 16
tokens x 2 bytes.
"""


class NotConformant(AssertionError):
    """Raised when a KV connector fails a conformance test case."""


class Setup(NamedTuple):
    """The parameters of a simulated engine in a conformance test. Engines that differ in ``model``, ``revision`` or
    ``dtype`` compute different KV data for the same prompt.
    """

    socket: str
    model: str
    revision: str = "1"
    dtype: str = "float16"
    deadline_ms: int = 20_000


class Prompt(NamedTuple):
    """A test prompt and its KV data.

    ``tokens`` holds token IDs below 128, and its length is a whole number of blocks plus one token. ``blocks`` holds
    the KV bytes of each full block.
    """

    tokens: list[int]
    blocks: list[bytes]


class Replica(Protocol):
    """A simulated engine that uses the connector and has no cache of its own. Called by one thread at a time."""

    def prefill(self, prompt: Prompt) -> Sequence[bytes]:
        """Load the longest cached prefix, store the rest of ``prompt.blocks``, and return the loaded blocks."""

    def close(self) -> None:
        """Shut down the replica and its connector."""


Start = Callable[[Setup], Replica]
