"""Infers from the blocks of a trace's requests which of them belong to one session."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from p2pkv.bench.trace import Request

BRANCHES_MAX: Final = 3
"""Number of ways in which one session may continue from a block: after a partial block, a retry or an edit. A block
with more continuations ends a prefix that sessions share.
"""


def with_sessions(requests: Sequence[Request]) -> list[Request]:
    """Return the requests, which are in arrival order, with their sessions.

    A request continues a session if it repeats that session's first prompt, apart from a last block that may have been
    partial. A request that leaves the prompt earlier only shares a system prompt or a document with it.
    """
    parents = {block: before for each in requests for before, block in zip(each.chain, each.chain[1:], strict=False)}
    branches = Counter(parents.values())
    continues: dict[int, int | None] = {}  # the session of a request whose known prefix ends at this block
    found = []
    for request in requests:
        chain = request.chain
        known = next((at for at, block in enumerate(chain) if block not in continues), len(chain))
        session = continues[chain[known - 1]] if known and branches[chain[known - 1]] <= BRANCHES_MAX else None
        if session is None:
            session, own_from = chain[: max(known, 1) + 1][-1], max(known, len(chain) - 2, min(1, len(chain) - 1))
        else:
            own_from = known
        continues |= dict.fromkeys(chain[known:own_from]) | dict.fromkeys(chain[own_from:], session)
        found.append(request._replace(session=session))
    return found
