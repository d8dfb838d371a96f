"""Decides where a block lives: whether it is kept, saved, moved or dropped. See ``docs/placement.md``.

The rule: **while memory is short, a copy that is not needed goes before any last copy that is.**

The pool, the engines' pages and the lower tiers report facts to this package, and carry out what it returns. Nothing
here performs I/O or reads a clock of its own. The exception is ``eviction``, which runs its policy in short steps on
the event loop, and keeps its history. The policy itself is an *advisor* of :mod:`p2pkv.store.eviction`. It *tracks* the
blocks that it wants to keep, including *expected* ones that a lookup has missed, and selects victims in advance.

=========================================  ===========================================================================
Question                                   Module
=========================================  ===========================================================================
Which arena copies are not needed?         ``copies``, the only module that records that
In which order do the others go?           ``eviction``, ``quotas``, ``prompt_heads``, ``retired_weights``
Which exceed a quota, or go soon?          ``arena_pressure``
Which make room for a read from disk?      ``read_room``
When is a GPU page saved?                  ``late_saves``, with ``late_pages`` and ``shortage``
Which pages does a stop keep?              ``stop_order``, with ``use_times``
Which node keeps a prompt?                 ``homes``, with ``hot``
Which prompts move before their eviction?  ``forwarding``, with ``quota_room``
Where does a checkpoint go?                ``checkpoint_plan``, ``superseded``, ``stray_checkpoints``,
                                           ``disk_checkpoints``, with ``shard_groups`` and ``sglang_pools``
Which blocks may arrive unasked?           ``admission``
What is written to a lower tier?           ``write_backlog``, with ``write_plan``, ``write_budget``, ``write_shares``,
                                           ``reuse_history``, ``reuse_listener`` and ``flush_order``
=========================================  ===========================================================================

``facts`` lists what these modules must be told, and ``bundle`` builds them.

Users' orders come before all of this. A retention lease exempts a block from eviction, so its copy is always needed. A
deletion removes every copy, and ``late_pages`` keeps it from being saved again. A drain moves blocks as they are.

A rule stays only if it gains a point of hit rate. The gains that the modules state are each from one trace replay on
real agents, with and without the rule.
"""
