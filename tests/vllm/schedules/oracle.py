"""Decides whether a wrong value that a replica reads is that engine's own fault.

vLLM itself reads wrong KV in these cases, which are excused until it has reset all its caches:

* It hits a page that it has not written, that another connector loaded wrongly, or that it computed from wrong inputs.
  The worker stamps those as faulty, and the stamp is valid only on that replica and in that epoch.
* It keeps KV across a change of its weights or of an adapter. The value must then be correct under a version that this
  replica has had.

Any other wrong value can only have come through p2pkv.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from tests.vllm.schedules.model import Truth, Version
from tests.vllm.schedules.pages import Pages, Stamp
from tests.vllm.schedules.scenario import Ask, Settings
from tests.vllm.schedules.texts import Image


class WrongKV(AssertionError):
    """A replica has read a wrong value that is not its own fault."""


class Resurrected(AssertionError):
    """A request has hit deleted blocks."""


@dataclass
class Query:
    """What the tester knows about a request."""

    name: str
    ask: Ask
    images: Sequence[Image]
    adapter_contents: set[int]
    """The contents that its adapter has had since the request arrived, in the files or in the worker."""
    wrong_under: int | None = None
    """The weights under which the engine has last computed wrong KV for it, unless that has been audited."""
    must_miss: bool = False
    """Whether its blocks were deleted, and no request has computed them again."""
    truths: dict[Version, Truth] = field(default_factory=dict)


class Oracle:
    """The judge of one replica's reads. It adds its statistics to ``counts``."""

    def __init__(self, replica: int, settings: Settings, counts: Counter[str]) -> None:
        self._replica, self._settings, self._counts = replica, settings, counts
        self._epoch = 1
        self._weights: set[int] = set()  # in use during this epoch, as are the adapters
        self._adapters: set[int] = set()
        self._loaded_under: dict[int, int] = {}  # by page: the weights when the last load into it began

    def stamp(self, *, faulty: bool) -> Stamp:
        """Return the stamp of a value that the replica writes now."""
        return Stamp(self._replica, self._epoch, int(faulty))

    def on_emptied(self) -> None:
        """End all excuses, because vLLM has reset every cache that holds KV."""
        self._epoch += 1
        self._weights.clear()
        self._adapters.clear()

    def on_used(self, weights: int) -> None:
        """Record that the engine may have computed or loaded KV under these weights."""
        self._weights.add(weights)

    def on_loading(self, pages: Iterable[int], weights: int) -> None:
        """Record that a load into these pages begins."""
        self._loaded_under |= dict.fromkeys(pages, weights)

    def on_copied(self, source: int, destination: int) -> None:
        """Record that vLLM has copied a page, which may have been loaded under earlier weights."""
        self._loaded_under.pop(destination, None)
        if source in self._loaded_under:
            self._loaded_under[destination] = self._loaded_under[source]

    def on_private_load(self, pages: Iterable[int]) -> None:
        """Record that a load only returns what this replica has saved, which it may have loaded under other weights."""
        for page in pages:
            self._loaded_under.pop(page, None)

    def truth(self, query: Query, version: Version, tokens: list[int]) -> list[list[int]]:
        """Return the correct KV of a request's tokens, by group and position."""
        if version not in query.truths:
            query.truths[version] = Truth(self._settings.kinds, version, query.images, self._replica)
        return query.truths[version].of(tokens)

    def read(
        self, query: Query, version: Version, tokens: list[int], pages: Pages, group: int, table: list[int], at: range
    ) -> list[int]:
        """Read and judge the KV of some of a request's tokens, and return it even if it is wrong.

        Raises:
            WrongKV: a value is wrong and not excused.
        """
        self._adapters.add(version.adapter)
        values, stamps = pages.read(group, table, at)
        expected = self.truth(query, version, tokens)[group][at.start : at.stop]
        for position, value, right, stamp in zip(at, values, expected, stamps, strict=True):
            if value == right:
                self._counts["reads of a peer's KV"] += stamp[0] != self._replica
                continue
            origin, page = Stamp(*stamp), table[position // pages.block_tokens[group]]
            if origin != self.stamp(faulty=True) and not any(
                self.truth(query, each, tokens)[group][position] == value
                for each in self._earlier_versions(query, origin, page)
            ):
                raise WrongKV(
                    f"replica {self._replica} (epoch {self._epoch}, {version}) read wrong KV for token {position} of "
                    f"{query.ask!r} from page {page} of its {self._settings.kinds[group]} group: {origin}"
                )
            self._counts["excused reads"] += 1
        return values

    def _earlier_versions(self, query: Query, origin: Stamp, page: int) -> Iterable[Version]:
        """Return the versions under which a value may have entered vLLM's caches correctly."""
        weights: Collection[int] = self._weights
        adapters = query.adapter_contents
        if origin == self.stamp(faulty=False):
            adapters = adapters | self._adapters - {0} if query.ask.adapter else adapters
        elif self._settings.connector == "paged" and page in self._loaded_under:  # no CPU pool lies in between
            weights = self._weights & {self._loaded_under[page]}
        return itertools.starmap(Version, itertools.product(weights, adapters))
