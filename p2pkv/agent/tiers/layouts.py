"""Tracks the KV-cache layouts on this node. A layout describes the format of a model's KV blocks. Layouts are either
opened by local engines or learned from peers.

Each layout has its own namespace, so engines with different layouts coexist. The blocks of a layout that no
engine uses are evicted like any others, unless it is retired (``retired_weights``). A layout that has been replaced is
dropped once it is empty.

The number of layouts is limited. When an engine opens a layout beyond the limit, the least recently used layout is
dropped, preferring layouts that no engine has open. The placeholders that publish versions of LoRA adapters never
displace other layouts, and a version is dropped once this node's engines have replaced it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final

from p2pkv.agent.kept.adoption import LayoutChange
from p2pkv.agent.kept.journal import Journal
from p2pkv.errors import InvalidArgument, LayoutMismatch, P2PKVError
from p2pkv.index.adapter_keys import PUBLISHED_MAX, adapter_of, is_adapter_version
from p2pkv.index.key_recipe import decode_recipe, is_recipe, reference_to
from p2pkv.store.discards import Discards, describe_blocks
from p2pkv.store.dram import NAMESPACES_MAX, DramStore
from p2pkv.types import Layout, namespace_of

ADVERTISED_MAX: Final = 128
"""Maximum number of KV-cache layouts advertised to peers. The value is enough for two models with eight ranks and eight
KV-cache groups each.

An engine opens a new layout with every weight update, so the list of layouts keeps growing. The list must be bounded,
because every change sends the whole list to all peers.
"""
SWEEP_S: Final = 60.0
"""Interval in seconds between searches for replaced layouts. A layout must be unused and empty throughout one."""
CONNECTOR_ENGINES: Final = frozenset({"vllm", "vllm-pages", "sglang", "lmcache", "aibrix", "tensorrt-llm", "priskv"})
"""The ``engine`` of the layouts of p2pkv's own connectors, up to any slash. They are recognized by name, so that those
of older versions coexist too. Other clients are promised ``LayoutMismatch`` instead (docs/client.md).
"""


def tenants_of(layouts: Collection[Layout]) -> set[str]:
    """Return the tenants of a node's layouts. A node without any layout counts as the default tenant's."""
    return {layout.tenant for layout in layouts} or {""}


class Layouts:
    """Tracks the KV-cache layouts registered in this node's block store, and which layouts are in use by local engines.
    Used only on the event loop thread.

    Args:
        on_change: callback invoked when the set of registered layouts has changed, so that the node metadata can be
            republished.
        on_dropped: callback invoked after a layout's KV blocks have been removed from the block store.
        tenants: the tenants that ``engine.tenants`` names, if any.
    """

    def __init__(
        self,
        store: DramStore,
        on_change: Callable[[], None],
        on_dropped: Callable[[], None],
        tenants: Collection[str] = (),
    ) -> None:
        self.discards = Discards()
        self._configured = frozenset(tenants)
        self._opened: dict[int, str] = {}  # the tenant of each registered namespace that an engine has opened
        self._store = store
        self._on_change = on_change
        self._on_dropped = on_dropped
        self._open: Counter[Layout] = Counter()  # the layouts that live engines use
        self._unused: set[int] = set()  # the namespaces that have been unused and empty since the last sweep
        self._sweep_at = 0.0
        self._registered: dict[int, Layout] = {}  # the store's layouts by namespace, most recently used last
        self._journal: Journal[LayoutChange] | None = None

    def resume(self, adopted: Sequence[LayoutChange], journal: Journal[LayoutChange]) -> None:
        """Take over the adopted layouts, which the block store already has, and record all changes from now on."""
        self._registered = {each.namespace: each.layout for each in adopted if each.layout is not None}
        self._opened = {each.namespace: self._registered[each.namespace].tenant for each in adopted if each.opened}
        self._journal = journal
        journal.follow(lambda: list(map(self._state_of, self._registered)))

    def _state_of(self, namespace: int) -> LayoutChange:
        return LayoutChange(namespace, self._registered.get(namespace), namespace in self._opened)

    def _record(self, namespace: int) -> None:
        if self._journal is not None:
            self._journal.append(self._state_of(namespace))

    @property
    def advertised(self) -> list[Layout]:
        """The KV-cache layouts to advertise to peers: adapter versions, then the others, most recently used last.
        Beyond the limit, those that no engine uses are left out first.
        """
        layouts = list(self._registered.values())
        others = [each for each in layouts if not is_adapter_version(each)]
        if len(others) > ADVERTISED_MAX:
            others.sort(key=lambda layout: (layout in self._open, not self._store.is_retired(namespace_of(layout))))
        return [*filter(is_adapter_version, layouts), *others[-ADVERTISED_MAX:]]

    @property
    def in_use(self) -> Collection[Layout]:
        """The KV-cache layouts that are in use by running engines on this node."""
        return self._open.keys()

    def present_tenants(self, count_on_disk: Callable[[int], int]) -> set[str]:
        """Return the tenants that have a running engine or a block on this node. A tenant's layouts outlast both."""
        return {layout.tenant for layout in self._open} | {
            layout.tenant
            for namespace, layout in self._registered.items()
            if self._store.count(namespace) or count_on_disk(namespace)
        }

    def idle_among(self, layouts: Sequence[Layout]) -> list[int]:
        """Return the sorted namespaces of those layouts that no running engine uses."""
        return sorted(namespace_of(each) for each in layouts if each not in self._open)

    def allows(self, tenant: str) -> bool:
        """Return whether ``engine.tenants`` permits a tenant on this node."""
        return not self._configured or tenant in self._configured

    def serves(self, tenant: str) -> bool:
        """Return whether a tenant's blocks may enter the arena in the background. Engines can read the whole arena.

        A node serves the tenants in ``engine.tenants``, or else those whose caches its engines have opened. Before its
        first engine, it serves the tenants that it has recovered from disk or was warmed with.
        """
        return tenant in (self._configured or self._opened.values() or tenants_of(self._registered.values()))

    @property
    def unassigned(self) -> bool:
        """Whether nothing shows yet which tenants this node is for."""
        return not (self._configured or self._opened or any(tenants_of(self._registered.values())))

    def open(self, layout: Layout, own: Collection[Layout] = ()) -> int:
        """Open a KV-cache layout for an engine, and return the ID of the namespace that holds the layout's blocks.

        Args:
            own: the layouts that the engine has already opened.

        Raises:
            LayoutMismatch: the layout conflicts with one of ``own``, or, unless it is a connector's, with that of
                another running engine.
            InvalidArgument, OutOfSpace: the layout is invalid, or its blocks do not fit in the arena.
        """
        if problems := layout.problems():
            raise InvalidArgument("the layout is invalid: " + "; ".join(problems))
        for other in own if layout.engine.partition("/")[0] in CONNECTOR_ENGINES else self._open:
            if other.revision == layout.revision and (fields := layout.conflicts(other)):
                values = ", ".join(f"{f} is {getattr(layout, f)!r}, but {getattr(other, f)!r} there" for f in fields)
                raise LayoutMismatch(
                    f"another engine on this node uses this cache with another layout: {values}",
                    fields=fields,
                    hint="Start both engines with the same settings, or give them different revisions or tenants.",
                )
        self._open[layout] += 1  # first, so that the layout is not advertised as idle
        try:
            namespace = self._register(layout, for_engine=True)
        except P2PKVError:
            self.close(layout)
            raise
        self._prune_versions(layout)
        return namespace

    def use(self, namespace: int, layout: Layout) -> None:
        """Mark an open KV-cache layout as most recently used. If the layout has been dropped from the block store,
        register it again.
        """
        if self._registered.pop(namespace, None) is None:
            self._register(layout, for_engine=True)
        self._registered[namespace] = layout

    def close(self, layout: Layout) -> None:
        """Record that an engine has stopped using a KV-cache layout. The layout's blocks stay in the block store."""
        self._open[layout] -= 1
        if self._open[layout] <= 0:
            del self._open[layout]
            self._prune_versions(layout)

    def _prune_versions(self, changed: Layout) -> None:
        """After an adapter version was opened or closed, drop the replaced versions and any beyond the limit."""
        if not is_adapter_version(changed):
            return
        versions = [each for each in self._registered.values() if is_adapter_version(each)]
        same = [each for each in versions if adapter_of(each) == adapter_of(changed)]
        dropped = [each for each in same if each not in self._open] if any(map(self._open.get, same)) else []
        if not dropped and len(versions) > PUBLISHED_MAX:
            dropped = [min(versions, key=self._open.__contains__)]
        for each in dropped:
            self._drop(each.namespace)
        if dropped:
            self._on_change()

    def sweep(self, now: float, count_on_disk: Callable[[int], int]) -> None:
        """Drop the layouts that have stayed unused and empty, and whose model and tenant have another layout here.

        A model's last layout stays, because it assigns the node to its tenant and describes blocks in shared storage.
        """
        if now < self._sweep_at:
            return
        self._sweep_at = now + SWEEP_S
        caches = {namespace: each for namespace, each in self._registered.items() if not is_recipe(each)}
        unused = {
            namespace
            for namespace, each in caches.items()
            if each not in self._open and not self._store.count(namespace) and not count_on_disk(namespace)
        }
        expired, self._unused = unused & self._unused, unused
        successors = {
            (each.model, each.tenant, opened)
            for namespace, each in caches.items()
            if namespace not in unused
            for opened in (False, namespace in self._opened)  # an adopted layout does not assign the tenant
        }
        dropped = [n for n in expired if (caches[n].model, caches[n].tenant, n in self._opened) in successors]
        references = set(map(reference_to, dropped))
        dropped += [
            namespace
            for namespace, each in self._registered.items()
            if is_recipe(each) and each not in self._open and decode_recipe(each)[0] in references
        ]
        for namespace in dropped:
            self._drop(namespace)
        if dropped:
            self._on_change()

    def drop_unused(self, layouts: Sequence[Layout]) -> None:
        """Drop those of the layouts that have no engine and no block in the arena, and that no tenant depends on."""
        count_before = len(self._registered)
        for layout in layouts:
            namespace = namespace_of(layout)
            if namespace not in self._registered or layout in self._open or self._store.count(namespace):
                continue
            assigns_tenant = namespace in self._opened and list(self._opened.values()).count(layout.tenant) == 1
            if not assigns_tenant:
                self._drop(namespace)
        if len(self._registered) < count_before:
            self._on_change()

    def adopt(self, layout: Layout) -> int:
        """Register a KV-cache layout that was learned from a peer, without waiting for a local engine to open the
        layout. Return the layout's namespace ID. The caller checks the tenant.

        Raises:
            InvalidArgument, OutOfSpace: this node cannot store blocks with the layout.
        """
        return self._register(layout, for_engine=False)

    def _register(self, layout: Layout, *, for_engine: bool) -> int:
        """Register a KV-cache layout in the block store, and return its namespace.

        If the maximum number of layouts is reached, a local engine's layout replaces an existing layout. A layout
        adopted from a peer never replaces another layout.
        """
        namespace = layout.namespace
        if namespace not in self._registered:
            if for_engine and len(self._registered) >= NAMESPACES_MAX:
                self._make_room()
            self._registered[self._store.register(layout)] = layout
            self._record(namespace)
            self._on_change()
        self._unused.discard(namespace)
        if for_engine and namespace not in self._opened:
            self._opened[namespace] = layout.tenant
            self._record(namespace)
        return namespace

    def _make_room(self) -> None:
        """Drop the least recently used layout, preferring those that no engine has open."""
        unused = (namespace for namespace, layout in self._registered.items() if layout not in self._open)
        victim = next(unused, next(iter(self._registered)))
        count = self._store.count(victim)
        if count:
            blocks = describe_blocks(count, self._registered[victim])
            self.discards.report(f"dropped {blocks} from memory: it holds at most {NAMESPACES_MAX} layouts")
        self._drop(victim)

    def _drop(self, namespace: int) -> None:
        del self._registered[namespace]
        self._opened.pop(namespace, None)
        self._record(namespace)
        if self._store.drop_namespace(namespace):
            self._on_dropped()
