"""Chooses the affinity keys of a trace's requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from p2pkv.bench.sessions import with_sessions
from p2pkv.bench.trace import Request, session_of

CROWDED_SHARE: Final = 0.05


def split_crowded(requests: Sequence[Request]) -> list[Request]:
    """Return the requests with sessions only for those whose start is too common to be an affinity key."""
    counts = Counter(map(session_of, requests))
    return [
        inferred if counts[session_of(each)] > CROWDED_SHARE * len(requests) else each
        for each, inferred in zip(requests, with_sessions(requests), strict=True)
    ]
