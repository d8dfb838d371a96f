"""Decides where a block lives: whether it is kept, saved, moved or dropped. See ``docs/placement.md``.

The rule: **while memory is short, a copy that is not needed goes before any last copy that is.**

The rest of the agent imports only the names below. It reports events to three objects, asks them questions, and
carries out the answers. ``bundle`` builds all three, and lists the attributes that callers use.

* :class:`TierPlacement` exists before the tiers open, and returns :class:`TierWrites` for each lower tier.
* :class:`Placement` decides about the arena, the engines' pages and arriving blocks.
* :class:`PoolPlacement` decides between this node and its peers.

Nothing here performs I/O or reads a clock of its own; ``facts`` lists what placement must be told. The exception is
``eviction``, which runs its policy in short steps on the event loop, and keeps its history. The policy itself is an
*advisor* of :mod:`p2pkv.store.eviction`. It *tracks* the blocks that it wants to keep, including *expected* ones that a
lookup has missed, and selects victims in advance. How far in advance is set in :mod:`p2pkv.store.eviction.pooled`.

=========================================  ===========================================================================
Question                                   Module
=========================================  ===========================================================================
Which arena copies are not needed?         ``copies``, the only module that records that
In which order do the others go?           ``eviction``, ``prompt_heads``, ``retired_weights``
Which exceed a quota, or go soon?          ``arena_pressure``
Which make room for a read from disk?      ``read_room``
When is a GPU page saved?                  ``late_saves``, with ``late_pages`` and ``shortage``
Which pages does a stopping engine save?   ``stop_saves``, with ``stop_order`` and ``use_times``
Which node keeps a prompt?                 ``homes``, with ``hot``
How long does a peer protect a prefix?     ``load_protection``
Which prompts move before their eviction?  ``forwarding``, with ``quota_room``
Which checkpoints does a request use?      ``checkpoints``, with ``checkpoint_plan``, ``tails``, ``shard_groups`` and
                                           ``sglang_pools``
Which checkpoints stay?                    ``superseded``, ``stray_checkpoints``, ``disk_checkpoints``
How much may arriving blocks evict?        ``admission``
What is written to a lower tier?           ``write_backlog``, with ``write_plan``, ``write_budget``, ``write_shares``,
                                           ``reuse_history``, ``reuse_listener`` and ``flush_order``
How much of a disk is protected?           ``disk_share``
=========================================  ===========================================================================

Users' orders come before all of this. A retention lease exempts a block from eviction, so its copy is always needed. A
deletion removes every copy, and ``late_pages`` keeps it from being saved again. A drain moves blocks as they are.

A heuristic stays only if it gains a point of hit rate, or 3 % of capacity or TTFT. The modules state gains from replays
with and without the rule, mostly on simulated engines and disks.
"""

from __future__ import annotations

from p2pkv.agent.placement.admission import RETAINED_QUOTA_SHARE, Admission, Admitted, Arrival
from p2pkv.agent.placement.bundle import Placement, PoolPlacement, TierPlacement, TierWrites
from p2pkv.agent.placement.copies import Reason
from p2pkv.agent.placement.facts import PeerFacts
from p2pkv.agent.placement.forwarding import Outgoing
from p2pkv.agent.placement.homes import Borrow
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.placement.late_saves import Lost
from p2pkv.agent.placement.load_protection import Protection
from p2pkv.agent.placement.prompt_heads import PromptHeads
from p2pkv.agent.placement.shortage import Totals
from p2pkv.agent.placement.write_budget import DayUse, WriteBudget

__all__ = [  # noqa: RUF022 (grouped by role)
    # what the agent builds, and what those return
    "Placement",
    "TierPlacement",
    "PoolPlacement",
    "TierWrites",
    # their attributes that are passed to callers who need nothing else
    "Admission",
    "LatePages",
    "PromptHeads",
    "WriteBudget",
    # what the agent reports
    "Arrival",
    "DayUse",
    "PeerFacts",
    "Reason",
    "Totals",
    # answers
    "Admitted",
    "Borrow",
    "Lost",
    "Outgoing",
    "Protection",
    "RETAINED_QUOTA_SHARE",
]
