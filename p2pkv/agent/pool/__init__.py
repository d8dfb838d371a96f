"""Cooperative caching: makes the arenas of a cell work as one cache. See ``docs/pool.md``.

Each prompt has one *home* node, which owns all its blocks and counts all its uses. Other nodes borrow it
(:mod:`.borrow`) unless it is hot (:mod:`.hot`). A home that is about to evict a prompt forwards it to a node whose
memory is worth less (:mod:`.forward`). :mod:`.home` answers these requests, and :mod:`.member` ties the parts together.
:mod:`.moves` sends the blocks, within the pool's part of the network link (:mod:`.link_share`).

A rule stays only if it gains a point of hit rate. The gains that the modules state are each from one trace replay on
real agents, with and without the rule.
"""
