"""Translates namespace ids for clients of version 0.1.0, which derived the ids with a different hash function.

A 0.1.0 client keeps using the namespace id that it received when it first opened a cache, even if the agent is later
upgraded. Every agent version must therefore give these clients the 0.1.0 id, and translate it to the current id in
their requests.
"""

from __future__ import annotations

import hashlib
from typing import TypeVar

import msgspec

from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.types import LAYOUT_OPTIONAL, Layout
from p2pkv.wire.engine import Opened

M = TypeVar("M", bound=msgspec.Struct)


class LegacyNamespaces:
    """Maps the 0.1.0 namespace ids of one engine connection to current ids."""

    def __init__(self) -> None:
        self._current_ids: dict[int, int] = {}  # by legacy id, most recently opened last

    def opened(self, layout: Layout) -> Opened:
        """Compute the version 0.1.0 namespace id of a newly opened KV-cache layout, and remember its mapping to the
        current id. Return an OPEN response that carries the 0.1.0 id.
        """
        values = [value for name, value in layout.asdict().items() if name not in LAYOUT_OPTIONAL]
        legacy_id = int.from_bytes(hashlib.blake2b(msgspec.msgpack.encode(values), digest_size=8).digest(), "little")
        self._current_ids.pop(legacy_id, None)
        self._current_ids[legacy_id] = layout.namespace
        if len(self._current_ids) > NAMESPACES_MAX:
            del self._current_ids[next(iter(self._current_ids))]
        return Opened(legacy_id)

    def translated(self, request: M) -> M:
        """Replace a version 0.1.0 namespace id in an engine request with the current id, and return the resulting
        request. Other requests are returned unchanged.
        """
        current_id = self._current_ids.get(getattr(request, "namespace", -1))
        return request if current_id is None else msgspec.structs.replace(request, namespace=current_id)
