"""A bounded summary of whose deletions a part of the log held. This module performs no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from p2pkv.wire.deletions import Scope

ROWS_MAX: Final = 16_384
"""Number of rows above which scopes are widened. All rows take under 1 MiB of a frame."""


class Latest(NamedTuple):
    """The number of an origin's last entry in a scope, and a time by which all of those entries were logged."""

    number: int
    logged_by: float


class Summary:
    """The scopes of each origin's entries."""

    def __init__(self) -> None:
        self._by_origin: dict[int, dict[Scope, Latest]] = {}
        self._rows = 0

    def __len__(self) -> int:
        """Return the number of rows, each of which has an origin and a scope."""
        return self._rows

    def add(self, origin: int, scopes: Iterable[Scope], latest: Latest) -> None:
        """Record that an origin has entries in these scopes."""
        for scope in scopes:
            self._merge(origin, scope, latest)
        if self._rows > ROWS_MAX:
            self._shrink()

    def remove(self, origin: int) -> None:
        """Forget an origin."""
        self._rows -= len(self._by_origin.pop(origin, ()))

    def after(self, origin: int, number: int) -> dict[Scope, Latest]:
        """Return the scopes in which an origin has entries after a number."""
        rows = self._by_origin.get(origin, {})
        return {scope: latest for scope, latest in rows.items() if latest.number > number}

    def scopes(self, origins: Iterable[int]) -> set[Scope]:
        """Return all scopes of these origins."""
        return {scope for origin in origins for scope in self._by_origin.get(origin, ())}

    def _merge(self, origin: int, scope: Scope, latest: Latest) -> None:
        rows = self._by_origin.setdefault(origin, {})
        known = rows.get(scope)
        if known is None:
            self._rows += 1
            rows[scope] = latest
        else:
            rows[scope] = Latest(max(known.number, latest.number), max(known.logged_by, latest.logged_by))

    def _shrink(self) -> None:
        """Make room. A tenant's models are merged before any tenants are, and the origins with most rows go first."""
        largest_first = sorted(self._by_origin, key=lambda origin: -len(self._by_origin[origin]))
        for widen in _merge_models, _merge_tenants:
            for origin in largest_first:
                if self._rows <= ROWS_MAX * 3 // 4:
                    return
                rows = self._by_origin[origin]
                self.remove(origin)
                for scope, latest in zip(widen(rows), rows.values(), strict=True):
                    self._merge(origin, scope, latest)


def at_most(scopes: set[Scope], count: int) -> tuple[Scope, ...]:
    """Return scopes that cover the given ones. They are wider only if there would be more than ``count``."""
    for widen in _merge_models, _merge_tenants:
        if len(scopes) > count:
            scopes = set(widen(scopes))
    return tuple(scopes)


def _merge_models(scopes: Collection[Scope]) -> list[Scope]:
    """Return the scopes in order, with the whole tenant in place of each of its several models."""
    models = Counter(scope.tenant for scope in scopes if scope.tenant is not None and scope.model is not None)
    crowded = {tenant for tenant, count in models.items() if count > 1}
    return [Scope(scope.stream, scope.tenant) if scope.tenant in crowded else scope for scope in scopes]


def _merge_tenants(scopes: Collection[Scope]) -> list[Scope]:
    return [Scope(scope.stream) for scope in scopes]
