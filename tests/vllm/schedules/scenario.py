"""The settings and operations of one run. A scenario's text is Python, so a failure can be pasted into a test.

Every operation is valid in every state, so any part of a scenario is also a scenario.
"""

from __future__ import annotations

from typing import Literal

import msgspec


class _Value(msgspec.Struct, frozen=True, repr_omit_defaults=True):
    """An immutable value whose text omits its defaults."""


class Settings(_Value):
    """The model and the flags of all replicas. The defaults are the simplest case."""

    connector: Literal["paged", "offloading", "none"] = "paged"
    """``none`` runs without p2pkv, to show whether an exception is vLLM's own."""
    nodes: tuple[int, ...] = (0, 1)
    """The agent of each replica's first host."""
    hosts: int = 1
    """The hosts of a ``paged`` replica, each with the next agent."""
    ranks: tuple[int, ...] = (1,)
    """The tensor-parallel ranks on each of those hosts, by replica. Further replicas start over."""
    heads: int = 0
    """The number of KV heads that the model states, of which each rank holds one. With 0, it states none."""
    unequal: tuple[int, ...] = ()
    """The KV cache groups in which all ranks compute different KV, whatever the model states."""
    kinds: tuple[str, ...] = ("full",)
    """The KV cache groups, as in ``offloading_engine.make_group``. ``narrow`` is a ``fine`` window of few tokens."""
    pages: int = 64
    priorities: bool = False
    step_tokens: int = 256
    """``max_num_batched_tokens``."""
    chunk_tokens: int = 0
    """``long_prefill_token_threshold``."""
    reserve_prompt: bool = True
    """``scheduler_reserve_full_isl``."""
    retention: int | None = None
    """``prefix_cache_retention_interval``."""
    match_unit: int = 0
    """``prefix_match_unit``, with which the hits of a model with state may end inside a block."""
    kernel_checkpoints: bool = False
    """Whether the model also writes a state from the middle of a step, as Mamba2 and Kimi's linear attention do."""
    asynchronous: bool = False
    lagging: bool = False
    """Whether the worker runs a step only when the scheduler waits for it, as a worker in another process may."""
    drafts: int = 0
    lookahead: bool = False
    """Whether each block hash also covers the next token, as with an EAGLE drafter."""
    encoder_tokens: int = 0
    """The size of the encoder cache. Prompts have images unless it is 0."""
    adapter_slots: int = 0
    """The number of LoRA adapters that a worker holds."""
    other: Literal["", "first", "last"] = ""
    """The position of another connector in a ``MultiConnector``."""
    save: bool = True
    """The option of ``P2PKVConnector``."""
    chunk_blocks: int = 1
    pool_chunks: int = 128
    """The size of the offloading connector's CPU pool."""
    transfer_steps: int = 1
    """The interval in steps at which transfers end. With 0 nothing waits for them, so runs are not repeatable."""


class OtherLoad(_Value):
    """A hit of the other connector, of which only the first ``valid`` blocks arrive.

    That connector ignores weight updates, so its blocks are always those of weights 0.
    """

    blocks: int
    valid: int = 0
    synchronous: bool = False
    by_block: bool = True
    """Whether it reports ``invalid_block_ids``. Otherwise it reports the request, and the load is asynchronous."""


class Ask(_Value):
    """Queue a request for the start of a text. With ``turn``, it continues the last answer to that text instead."""

    replica: int
    text: int
    tokens: int
    outputs: int = 1
    priority: int = 0
    turn: bool = False
    adapter: int = 0
    inplace: bool = False
    """Whether the request reloads its adapter."""
    other: OtherLoad | None = None
    salt: int = 0
    """The request's ``cache_salt``, or 0 for none."""


class Read(_Value):
    """Serve ever longer prefixes of a text, or of its last answer. This uses blocks that follow a missing one."""

    replica: int
    text: int
    blocks: int = 1
    """The number of blocks that each request adds."""
    turn: bool = False
    adapter: int = 0
    salt: int = 0


class Audit(_Value):
    """Read the latest texts for which an engine has computed wrong KV, on an empty replica with the same weights.

    Random requests would seldom ask for exactly those blocks while they are cached.
    """


class Step(_Value):
    """Run some steps. With ``stalls``, the workers copy no page for a load or a save until the last one has ended."""

    replica: int
    count: int = 1
    stalls: bool = False


class Finish(_Value):
    """Run until the engine is idle."""

    replica: int


class Abort(_Value):
    """Abort the unfinished request with this index, modulo their number."""

    replica: int
    index: int = 0


class Reset(_Value):
    """Reset the prefix cache. ``running`` first preempts all requests."""

    replica: int
    running: bool = False
    connector: bool = False


class ResetEncoder(_Value):
    """Reset the encoder cache."""

    replica: int


class Pause(_Value):
    """Pause the engine until it is resumed. ``sleep`` also discards the KV cache's memory."""

    replica: int
    mode: Literal["abort", "keep"] = "abort"
    clear: bool = True
    sleep: bool = False


class Resume(_Value):
    """Wake and resume the engine."""

    replica: int


class Update(_Value):
    """Replace the weights in place. A replica starts with weights 0."""

    replica: int
    weights: int
    method: Literal["update_weights", "reload_weights"] = "update_weights"


class WriteAdapter(_Value):
    """Overwrite an adapter's files, which all replicas read. They start with content 1."""

    adapter: int
    content: int


class LoadAdapter(_Value):
    """Load an adapter's files again, or unload it."""

    replica: int
    adapter: int
    unload: bool = False


class FailLoad(_Value):
    """Make the replica's next load through p2pkv fail partway."""

    replica: int


class RestartAgent(_Value):
    """Kill the replica's agent, run ``steps`` steps without it, and start a new one."""

    replica: int
    host: int = 0
    steps: int = 0


class Shortage(_Value):
    """Make the memory of the replica's node short, so that its engines save late, or ample again."""

    replica: int
    is_short: bool = True
    host: int = 0


class Delete(_Value):
    """Evict the tenant from the cell, or with ``by_key``, delete the blocks of the latest request.

    With ``is_down``, the agent of the replica's host is killed before, and a new one is started afterwards.
    """

    replica: int
    by_key: bool = False
    is_down: bool = False
    host: int = 0
    names: Literal["hashes", "blocks", "tokens"] = "hashes"
    """What ``by_key`` names: all the request's hashes, only the keys of whole stored blocks, or the prompt's tokens."""


class Repeat(_Value):
    """Serve the latest request's prompt again. If it was deleted since, the request must not hit any cache."""

    replica: int


Operation = (
    Ask | Read | Audit | Step | Finish | Abort | Reset | ResetEncoder | Pause | Resume | Update | WriteAdapter
    | LoadAdapter | FailLoad | RestartAgent | Shortage | Delete | Repeat
)  # fmt: skip


class Scenario(_Value):
    """A sequence of operations, after which all replicas are resumed and must become idle."""

    settings: Settings
    operations: list[Operation]

    def __str__(self) -> str:
        operations = "".join(f"        {each!r},\n" for each in self.operations)
        return f"Scenario(\n    {self.settings!r},\n    [\n{operations}    ],\n)"
