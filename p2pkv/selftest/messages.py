"""The commands that the self-test sends to its rank processes, and their replies."""

from __future__ import annotations

from typing import Final

import msgspec

from p2pkv.errors import P2PKVError
from p2pkv.types import Layout

ENVIRONMENT_HINT: Final = "Run this in the engine's Python environment, or set P2PKV_VLLM_PYTHON to its interpreter."


class SelfTestFailed(P2PKVError):
    """A step of the self-test could not run, or delivered wrong bytes."""


class Shape(msgspec.Struct, frozen=True):
    """The geometry of a model's KV cache on one rank."""

    layers: int
    page_bytes: int

    @property
    def rank_bytes(self) -> int:
        """The size in bytes of one tensor-parallel rank's shard of a KV block."""
        return self.layers * self.page_bytes


SHAPES: Final = (Shape(32, 64 << 10), Shape(80, 8 << 10))
"""The KV cache shapes to test: Llama-8B at TP1 and Llama-70B at TP8, in bf16 with 16-token blocks."""


class Group(msgspec.Struct, frozen=True):
    """A KV cache group of the self-test: the test blocks of one KV cache shape. As in a hybrid model, each group has
    its own pages.

    Each block has a source page, which is filled with the block's test data, and a target page, into which the block is
    loaded.
    """

    shape: Shape
    layout: Layout
    source_pages: list[int]
    target_pages: list[int]

    @property
    def pages(self) -> int:
        """The number of KV cache pages to allocate for this group's test blocks."""
        return max(self.source_pages + self.target_pages) + 1

    @property
    def tensor_bytes(self) -> int:
        """The total size in bytes of this KV cache group's tensors on one rank."""
        return self.pages * self.shape.rank_bytes


class Message(msgspec.Struct, frozen=True, tag=True):
    """Base class of the commands and replies exchanged with the self-test's rank processes."""


class Inspect(Message, frozen=True):
    """Command to check a rank process's Python environment without creating a CUDA context. The reply is
    :class:`Environment`.
    """

    gpu: bool


class Environment(Message, frozen=True):
    """The PyTorch, CUDA and vLLM versions of a rank process, and the number of GPUs that it sees. A version is empty if
    the package is not used.
    """

    torch: str = ""
    cuda: str = ""
    vllm: str = ""
    gpus: int = 0


class Allocate(Message, frozen=True):
    """Command to allocate the test's KV cache pages on a GPU, or in host memory if ``gpu`` is None. The reply is
    :class:`Allocated`.
    """

    gpu: int | None
    groups: list[Group]


class Allocated(Message, frozen=True):
    """The reply to :class:`Allocate`. It gives the device name and the NIXL build that the rank process loaded. If NIXL
    could not be imported, ``nixl_error`` gives the reason.
    """

    device: str
    nixl: str
    nixl_error: str


class Attach(Message, frozen=True):
    """Command to create a connector worker with the given tensor-parallel rank and attach it to an agent. The reply is
    :class:`Done`.
    """

    worker: str
    socket: str
    rank: int


class AwaitRegistration(Message, frozen=True):
    """Command to wait until the most recently attached worker has registered the agent's shared-memory arena with its
    device. The reply is :class:`Registration`.
    """

    timeout_s: float


class Registration(Message, frozen=True):
    """The progress of registering the agent's shared-memory arena with a device. ``longest_stall_s`` is the longest
    time for which the registration blocked other CUDA calls.
    """

    finished: bool
    registered_bytes: int
    seconds: float
    longest_stall_s: float


class Blocks(Message, frozen=True):
    """Base class of the self-test commands that operate on KV blocks. A block's test data is derived from its key."""

    worker: str
    group: int
    keys: list[bytes]


class Seed(Blocks, frozen=True):
    """Command to write this rank's shard of each test block into the KV cache page from which the block will be saved
    or sent. The reply is :class:`Done`.
    """


class ClearTargets(Message, frozen=True):
    """Command to overwrite the destination KV cache pages of a group with a filler byte, before test blocks are loaded
    into them. The reply is :class:`Done`.
    """

    group: int


class VerifyArena(Blocks, frozen=True):
    """Command to verify this rank's shard of each test block in the agent's shared-memory arena. The reply is
    :class:`Done`.
    """


class Load(Blocks, frozen=True):
    """Command to load the test blocks ``keys[start:stop]`` into their destination KV cache pages on the device. The
    reply is :class:`Timed`.
    """

    start: int
    stop: int


class VerifyPages(Blocks, frozen=True):
    """Command to verify that the destination KV cache pages contain the test blocks and that no other page has changed.
    The reply is :class:`Done`.
    """


class Scatter(Blocks, frozen=True):
    """Command to copy the test blocks from a pinned host buffer into their destination KV cache pages, without
    involving an agent. The reply is :class:`Timed`.
    """


class PlainCopy(Message, frozen=True):
    """Command to time one large copy between pinned host memory and the device. The copy overwrites the test pages. The
    reply is :class:`Timed`.
    """

    length: int
    to_device: bool


class Timed(Message, frozen=True):
    """The duration of a transfer."""

    seconds: float


class Summarize(Message, frozen=True):
    """Command that asks a self-test rank process to report the warnings that it has logged, and any CUDA contexts that
    it has on other ranks' GPUs. The reply is :class:`Summary`.
    """


class Summary(Message, frozen=True):
    """The final report of a self-test rank process. It lists the warnings that the KV connector has logged, and the
    GPUs other than the rank's own on which the process has a CUDA context.
    """

    foreign_contexts: list[int]
    warnings: list[str]


class Done(Message, frozen=True):
    """The reply of a rank process to a command that succeeded and has no result."""


class Failure(Message, frozen=True):
    """The reply of a rank process to a command that failed, with a description of the problem and a hint for fixing
    it."""

    problem: str
    hint: str


Command = (
    Inspect | Allocate | Attach | AwaitRegistration | Seed | ClearTargets | VerifyArena | Load | VerifyPages | Scatter
    | PlainCopy | Summarize
)  # fmt: skip
