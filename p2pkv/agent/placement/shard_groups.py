"""Decides which KV groups share their checkpoints' anchors. This module performs no I/O.

Each shard has its own. A pipeline stage without full attention uses those of its replica's first stage on this node
that has some. If there is none, it has no checkpoints, because an anchor at a peer would draw them all there.
Sharing gains 2 points of hit rate (agentic trace, two stages).
"""

from __future__ import annotations

from collections.abc import Callable

from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.query.hybrid_groups import groups_of
from p2pkv.query.kv_groups import common_fields, namespace_of
from p2pkv.types import Layout


class ShardGroups:
    """Follows the layouts of this node and the shards of its engines. Not thread-safe."""

    def __init__(self, layouts: Callable[[], list[Layout]], pages: LatePages) -> None:
        self._layouts = layouts
        self._pages = pages
        self._known_layouts: list[Layout] = []
        self._known_engines: list[set[int]] = []
        self._groups: dict[int, list[Layout]] = {}  # by namespace

    def of(self, namespace: int) -> list[Layout]:
        """Return the groups that belong with a namespace, those with full attention first. It may be unknown."""
        layouts = self._layouts()
        engines = list(self._pages.namespaces_by_engine().values())
        if layouts != self._known_layouts or engines != self._known_engines:
            self._known_layouts = layouts
            self._known_engines = engines
            self._groups = {}
        if namespace not in self._groups:
            layout = next((each for each in layouts if namespace_of(each) == namespace), None)
            if layout is None:
                return []
            self._groups[namespace] = self._find(layout)
        return self._groups[namespace]

    def anchor_namespace(self, namespace: int) -> int:
        """Return the namespace that has the anchors for another one, or that one itself if there is none."""
        groups = self.of(namespace)
        return namespace_of(groups[0]) if groups and not groups[0].window_tokens else namespace

    def _find(self, layout: Layout) -> list[Layout]:
        layouts = self._known_layouts
        local = {namespace for engine in self._known_engines if namespace_of(layout) in engine for namespace in engine}
        common = common_fields(layout)
        by_rank = {each.rank: each for each in layouts if namespace_of(each) in local and common_fields(each) == common}
        shards = [groups_of(by_rank[rank], layouts) for rank in sorted(by_rank)]
        with_attention = [groups for groups in shards if not groups[0].window_tokens]
        without_attention = [each for groups in shards if groups[0].window_tokens for each in groups]
        joined = [*with_attention[0], *without_attention] if with_attention else []
        return joined if layout in joined else groups_of(layout, layouts)
