"""A bounded summary of whose deletions a part of the log held. This module performs no I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from p2pkv.wire.deletions import SCOPES_MAX, Scope, Stream

ROWS_MAX: Final = 16_384
"""Number of rows above which scopes are pooled. All rows take about 1 MiB of a frame."""


class Latest(NamedTuple):
    """The number of an origin's last entry in a scope, and a time by which all of those entries were logged."""

    number: int
    logged_by: float


class Summary:
    """The scopes of each origin's entries.

    Origins mostly repeat each other's scopes. To make room, an origin's scopes move to a pool that all origins share,
    and its row then has a stream, which stands for all pooled scopes of that stream.
    """

    def __init__(self) -> None:
        self.pool: set[Scope] = set()
        self._by_origin: dict[int, dict[Scope | Stream, Latest]] = {}
        self._rows = 0

    def add(self, origin: int, scopes: Iterable[Scope | Stream], latest: Latest) -> None:
        """Record that an origin has entries in these scopes."""
        for scope in scopes:
            self._merge(origin, scope, latest)
        if self._rows > ROWS_MAX:
            self._shrink()

    def add_to_pool(self, scopes: Iterable[Scope]) -> None:
        """Add scopes to those that a stream stands for."""
        self.pool.update(scopes)
        if len(self.pool) > SCOPES_MAX:
            self.pool = set(at_most(self.pool, SCOPES_MAX))

    def remove(self, origin: int) -> None:
        """Forget an origin."""
        self._rows -= len(self._by_origin.pop(origin, ()))

    def rows(self, origin: int) -> Mapping[Scope | Stream, Latest]:
        """Return an origin's rows."""
        return self._by_origin.get(origin, {})

    def after(self, position: Mapping[int, int]) -> dict[Scope, float]:
        """Return the scopes in which the listed origins have later entries, and a time by which those were logged."""
        times: dict[Scope | Stream, float] = {}
        for origin, number in position.items():
            for scope, latest in self.rows(origin).items():
                if latest.number > number:
                    times[scope] = max(latest.logged_by, times.get(scope, -math.inf))
        if any(stream in times for stream in Stream):
            for scope in self.pool:
                if scope.stream in times:
                    times[scope] = max(times[scope.stream], times.get(scope, -math.inf))
        return {scope: logged_by for scope, logged_by in times.items() if isinstance(scope, Scope)}

    def scopes(self, origins: Iterable[int]) -> set[Scope]:
        """Return all scopes of these origins."""
        return set(self.after(dict.fromkeys(origins, 0)))

    def _merge(self, origin: int, scope: Scope | Stream, latest: Latest) -> None:
        rows = self._by_origin.setdefault(origin, {})
        known = rows.get(scope)
        if known is None:
            self._rows += 1
            rows[scope] = latest
        else:
            rows[scope] = Latest(max(known.number, latest.number), max(known.logged_by, latest.logged_by))

    def _shrink(self) -> None:
        """Pool the scopes of the origins that have most rows."""
        pooled = set[Scope]()
        for origin, rows in sorted(self._by_origin.items(), key=lambda item: -len(item[1])):
            if self._rows <= ROWS_MAX * 3 // 4:
                break
            self.remove(origin)
            for scope, latest in rows.items():
                # In the pool, one eviction of everything would widen every later gap.
                if isinstance(scope, Scope) and scope != Scope(scope.stream):
                    pooled.add(scope)
                    self._merge(origin, scope.stream, latest)
                else:
                    self._merge(origin, scope, latest)
        self.add_to_pool(pooled)


def at_most(scopes: set[Scope], count: int) -> tuple[Scope, ...]:
    """Return scopes that cover the given ones. They are wider only if there would be more than ``count``."""
    for widen in _merge_models, _merge_tenants:
        if len(scopes) > count:
            scopes = set(widen(scopes))
    return tuple(scopes)


def _merge_models(scopes: Collection[Scope]) -> list[Scope]:
    """Return the scopes, with the whole tenant in place of each of its several models."""
    models = Counter(scope.tenant for scope in scopes if scope.tenant is not None and scope.model is not None)
    crowded = {tenant for tenant, count in models.items() if count > 1}
    return [Scope(scope.stream, scope.tenant) if scope.tenant in crowded else scope for scope in scopes]


def _merge_tenants(scopes: Collection[Scope]) -> list[Scope]:
    return [Scope(scope.stream) for scope in scopes]
