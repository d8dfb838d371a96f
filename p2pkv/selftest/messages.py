"""The commands that the self-test sends to its rank processes, and their replies."""

from __future__ import annotations

from typing import Final

import msgspec

from p2pkv.errors import P2PKVError
from p2pkv.types import Layout


class SelfTestFailed(P2PKVError):
    """A step of the self-test could not run, or delivered wrong bytes."""


class Shape(msgspec.Struct, frozen=True):
    """The geometry of a model's KV cache on one rank."""

    layers: int
    page_bytes: int

    @property
    def rank_bytes(self) -> int:
        """One rank's part of a block."""
        return self.layers * self.page_bytes


SHAPES: Final = (Shape(32, 64 << 10), Shape(80, 8 << 10))
"""Llama-8B at TP1 and Llama-70B at TP8, in bf16 with blocks of 16 tokens."""


class Group(msgspec.Struct, frozen=True):
    """The test blocks of one shape. As in a hybrid model, each shape is a KV cache group with pages of its own.

    Each block has a source page, which is seeded with its bytes, and a target page, which loads write to.
    """

    shape: Shape
    layout: Layout
    source_pages: list[int]
    target_pages: list[int]

    @property
    def pages(self) -> int:
        """The number of pages that the group's tensors need."""
        return max(self.source_pages + self.target_pages) + 1

    @property
    def tensor_bytes(self) -> int:
        """The size of the group's tensors on one rank."""
        return self.pages * self.shape.rank_bytes


class Message(msgspec.Struct, frozen=True, tag=True):
    """Base of all commands and replies."""


class Inspect(Message, frozen=True):
    """Check the Python environment, without creating a CUDA context. Reply: Environment."""

    gpu: bool


class Environment(Message, frozen=True):
    """Package versions, each empty where the package is not used, and the number of visible GPUs."""

    torch: str = ""
    cuda: str = ""
    vllm: str = ""
    gpus: int = 0


class Allocate(Message, frozen=True):
    """Allocate the pages on a GPU, or in host memory if ``gpu`` is None. Reply: Allocated."""

    gpu: int | None
    groups: list[Group]


class Allocated(Message, frozen=True):
    """The device's name, and the NIXL build that loads beside PyTorch or the reason why none does."""

    device: str
    nixl: str
    nixl_error: str


class Attach(Message, frozen=True):
    """Attach a new worker to an agent as this rank of an engine. Reply: Done."""

    worker: str
    socket: str
    rank: int


class AwaitRegistration(Message, frozen=True):
    """Wait for the last attached worker to register its arena. Reply: Registration."""

    timeout_s: float


class Registration(Message, frozen=True):
    """The state of the arena's registration. ``longest_stall_s``: of another thread's CUDA calls meanwhile."""

    finished: bool
    registered_bytes: int
    seconds: float
    longest_stall_s: float


class Blocks(Message, frozen=True):
    """Base of the commands about blocks. A block's bytes follow from its key."""

    worker: str
    group: int
    keys: list[bytes]


class Seed(Blocks, frozen=True):
    """Write the worker's parts of the blocks into the source pages. Reply: Done."""


class ClearTargets(Message, frozen=True):
    """Overwrite the target pages. Reply: Done."""

    group: int


class VerifyArena(Blocks, frozen=True):
    """Compare the worker's parts of the blocks in the arena. Reply: Done."""


class Load(Blocks, frozen=True):
    """Load the blocks from ``start`` to ``stop`` into their target pages. Reply: Timed."""

    start: int
    stop: int


class VerifyPages(Blocks, frozen=True):
    """Check that the target pages hold the blocks, and that no other page has changed. Reply: Done."""


class Scatter(Blocks, frozen=True):
    """Load the blocks from a registered buffer into the target pages, without an agent. Reply: Timed."""


class PlainCopy(Message, frozen=True):
    """Time one large copy between pinned host memory and the device. It overwrites the pages. Reply: Timed."""

    length: int
    to_device: bool


class Timed(Message, frozen=True):
    """The duration of a transfer."""

    seconds: float


class Summarize(Message, frozen=True):
    """Reply: Summary."""


class Summary(Message, frozen=True):
    """The other GPUs on which the process has a CUDA context, and the warnings that the connector has logged."""

    foreign_contexts: list[int]
    warnings: list[str]


class Done(Message, frozen=True):
    """The command succeeded."""


class Failure(Message, frozen=True):
    """The command failed."""

    problem: str
    hint: str


Command = (
    Inspect | Allocate | Attach | AwaitRegistration | Seed | ClearTargets | VerifyArena | Load | VerifyPages | Scatter
    | PlainCopy | Summarize
)  # fmt: skip
