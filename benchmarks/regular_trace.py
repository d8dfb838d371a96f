"""Print a trace of the sessions of the fleet benchmark's fixed loads, at full size.

    python benchmarks/regular_trace.py > regular.jsonl
    p2pkv bench fleet --scenario counts --layout state --trace regular.jsonl

These sessions never edit their history, and their pauses are exponential. Recency then says little about which
session returns next, so misses depend almost only on how many sessions a cache holds.
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Iterator

from p2pkv.bench.fleet import workloads
from p2pkv.bench.fleet.capacity.profile import TRACED_TOKENS_PER_S
from p2pkv.bench.fleet.sizing import FULL_TOKENS, PACED_PROMPT_TOKENS

SESSIONS = 120
PAUSE_S = 120
OUTPUT_TOKENS = 64
BLOCK_TOKENS = 1_000
SYSTEM_BLOCKS = 8
IDS_PER_SESSION = 1_000


def requests(session: int, at_s: float) -> Iterator[dict[str, object]]:
    """Yield the requests of one session."""
    shape = workloads.Shape(prompt_tokens=PACED_PROMPT_TOKENS)
    first_id = IDS_PER_SESSION * (session + 1)
    # Among so many users, each starts at the first turn of a session.
    for turn in workloads.agent(shape, "x", session, users=sys.maxsize):
        at_s += turn.pause * PAUSE_S + OUTPUT_TOKENS / TRACED_TOKENS_PER_S
        tokens = len(turn.prompt) * FULL_TOKENS // PACED_PROMPT_TOKENS
        own_ids = range(first_id + SYSTEM_BLOCKS, first_id + tokens // BLOCK_TOKENS)
        yield {
            "timestamp": at_s * 1_000,
            "session": session,
            "input_length": tokens,
            "output_length": OUTPUT_TOKENS,
            "hash_ids": [*range(SYSTEM_BLOCKS), *own_ids],
        }
        if turn.last:
            return


def main() -> None:
    """Print the trace."""
    rng = random.Random(1)
    for session in range(SESSIONS):
        for request in requests(session, rng.uniform(0, 1_000)):
            print(json.dumps(request))


if __name__ == "__main__":
    main()
