"""Messages with which one agent carries out an operator's eviction on all agents that advertise :data:`FEATURE`."""

from __future__ import annotations

import enum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import Layout
from p2pkv.wire.fields import U64, Name, Text

FEATURE: Final = "evict"
ROWS_MAX: Final = 4_096
NOTES_MAX: Final = 16
MISSING_MAX: Final = 64
NODES_MAX: Final = 65_536
CELL_CACHES_MAX: Final = 65_536
PROMPT_BLOCKS_MAX: Final = 1 << 18
"""Maximum number of blocks of a selected prompt, in all its caches. Their keys fill half of a frame."""


class Selection(msgspec.Struct, frozen=True, array_like=True):
    """The blocks to evict. A field that is None matches every cache.

    ``prompt`` has the layouts and packed index keys of one prompt. The default tenant is "".
    An empty ``prompt`` selects no blocks, and asks for the layouts of the tenant's caches.
    """

    tenant: Text | None = None
    model: Text | None = None
    lora: Text | None = None
    cache_salt: Text | None = None
    namespace: U64 | None = None
    prompt: Annotated[list[tuple[Layout, bytes]], Meta(max_length=ROWS_MAX)] | None = None

    def matches(self, layout: Layout) -> bool:
        """Return whether blocks of a layout are selected."""
        if self.prompt is not None:
            return any(layout.namespace == each.namespace for each, _ in self.prompt)
        return (
            self.tenant in (None, layout.tenant)
            and self.model in (None, layout.model)
            and self.lora in (None, layout.lora or None)
            and self.cache_salt in (None, layout.cache_salt or None)
            and (self.namespace is None or self.namespace == layout.namespace)
        )


class Step(enum.IntEnum):
    """A step of an eviction. Each begins when all nodes have finished the previous one."""

    LOCAL = 1  # accept no more selected blocks, and evict them from memory and disks
    SHARED = 2  # evict them from shared storage; one node per storage does this
    FINISH = 3  # accept them again


class Evict(msgspec.Struct, frozen=True, array_like=True):
    """Request to run a step of the eviction ``job``. A repeated request only asks for the progress."""

    job: U64
    step: Step
    first: bool  # only the first request creates the job, so that a restart of the receiver is noticed
    selection: Selection
    dry_run: bool
    user: Name
    asked: Annotated[list[U64], Meta(max_length=NODES_MAX)] = []  # in the last step: the nodes that were asked
    absent: Annotated[list[U64], Meta(max_length=NODES_MAX)] = []  # and those whose absence the sender knows of
    logged: bool = False  # whether the sender adds the eviction to the deletion log
    # The only namespaces that may be evicted from shared storage, or None if the selection alone decides.
    cell_caches: Annotated[list[U64], Meta(max_length=CELL_CACHES_MAX)] | None = None


class MissingNode(msgspec.Struct, frozen=True, array_like=True):
    """A node that may still have selected blocks. ``node`` is 0 for a seed that has never responded."""

    node: U64
    name: Text
    address: Text
    reason: Text


class EvictProgress(msgspec.Struct, frozen=True, array_like=True):
    """Response to EVICT. A row has a namespace, its model, and the evicted blocks and bytes.

    ``error`` says why copies may remain. ``storage`` identifies the node's shared storage, and is 0 without one.
    ``missing`` has nodes that the request does not account for. ``layouts`` omits those that the node advertises.
    ``tenants`` names the tenant of each row's namespace, if it is known. After the first step, ``caches`` has the
    namespaces in the node's memory and disks. After the last, ``spared`` describes the caches in shared storage that
    were skipped because ``cell_caches`` lacks them, and ``in_engines`` says whether an engine had blocks.
    """

    done: bool
    error: Text = ""
    rows: Annotated[list[tuple[U64, Text, U64, U64]], Meta(max_length=ROWS_MAX)] = []
    notes: Annotated[list[Text], Meta(max_length=NOTES_MAX)] = []
    storage: U64 = 0
    read_only: bool = False
    missing: Annotated[list[MissingNode], Meta(max_length=MISSING_MAX)] = []
    layouts: Annotated[list[Layout], Meta(max_length=ROWS_MAX)] = []
    tenants: Annotated[list[tuple[U64, Text]], Meta(max_length=ROWS_MAX)] = []
    caches: Annotated[list[U64], Meta(max_length=CELL_CACHES_MAX)] = []
    spared: Annotated[list[Text], Meta(max_length=ROWS_MAX)] = []
    in_engines: bool = False
