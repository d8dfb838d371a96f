"""Tracks the peers that held deleted blocks, and have not confirmed that their writes to shared storage have ended.

Such a write can create an object after the deletion. If the writer then crashes, nothing deletes that object.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from p2pkv.agent.tiers.shared import FEATURE as SHARED
from p2pkv.agent.tiers.shared import READ_ONLY
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.store.backoff import HUNG_S
from p2pkv.wire.deletions import Appended, DeleteBlocks

RECORDS_MAX: Final = 256


@dataclass(slots=True)
class _Record:
    node: int
    namespace: int
    keys: set[bytes]
    expires_at: float  # applies only once the node is no longer alive


class LateHolders:
    """Remembers them for a repeated deletion, by when they no longer announce the blocks. Used on the event loop."""

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        self._records = deque[_Record](maxlen=RECORDS_MAX)

    def writers_among(self, holders: Mapping[int, Sequence[bytes]]) -> dict[int, Sequence[bytes]]:
        """Return the holders that write to shared storage."""
        supports = self._network.supports
        return {
            node: keys for node, keys in holders.items() if supports(node, SHARED) and not supports(node, READ_ONLY)
        }

    def of(self, deletion: DeleteBlocks) -> set[int]:
        """Return the peers that have yet to confirm an earlier deletion of any of these blocks."""
        records = [record for record in self._records if record.namespace == deletion.namespace]
        return {record.node for record in records if not record.keys.isdisjoint(deletion.keys)}

    def unconfirmed(
        self, deletion: DeleteBlocks, writers: Mapping[int, Sequence[bytes]], results: Mapping[int, Appended | None]
    ) -> set[int]:
        """Record the responses to a deletion, and return the peers that may still write any of its blocks."""
        now = time.monotonic()
        for node, keys in writers.items():
            if not _confirms(results.get(node)):
                self._records.append(_Record(node, deletion.namespace, set(keys), now + HUNG_S))

        nodes = set[int]()
        for record in self._records:
            if now >= record.expires_at and not self._network.supports(record.node, SHARED):
                record.keys.clear()
            elif record.namespace == deletion.namespace:
                if _confirms(results.get(record.node)):
                    record.keys.difference_update(deletion.keys)
                elif not record.keys.isdisjoint(deletion.keys):
                    nodes.add(record.node)
        self._records = deque((record for record in self._records if record.keys), RECORDS_MAX)
        return nodes


def _confirms(result: Appended | None) -> bool:
    """Return whether a peer has responded without a failure. An agent of 1.4.0 reports none."""
    return result is not None and result.shared_succeeded is not False
