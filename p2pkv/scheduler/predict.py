"""When an engine would give a request's first token: its queue, reads of what is cached, prefill of the rest. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.agent.query import ByTier
from p2pkv.scheduler.endpoint import Endpoint
from p2pkv.scheduler.pace import REST_TOKENS, START_S
from p2pkv.scheduler.plugins import Candidate, Request
from p2pkv.scheduler.reads import Reads
from p2pkv.types import Tier

Held = tuple[int, ByTier]
"""What a node has of a prompt: blocks from its beginning, and in which tiers they lie.

The greater of two has more blocks, or as many in quicker tiers."""
_NOT_HELD: Final[Held] = (0, (0, 0, 0, 0))


class PrefixMatch(NamedTuple):
    """What the cell has of a prompt."""

    reach: int
    """Blocks from its beginning that nodes and shared storage have together, so that each node could get them."""
    keys: Sequence[int]
    """Of all its blocks."""
    block_tokens: int
    token_bytes: float
    nodes: dict[int, Held]
    """All that have some of it."""
    holder: int = 0
    """The node that others would pull from."""
    holder_gives_bytes: int = 0
    """What that node is sending already."""
    in_flight: tuple[Endpoint, int] | None = None
    """An engine that computes more than ``reach`` now, and how many blocks."""


NOTHING: Final = PrefixMatch(0, (), 1, 0.0, {})


def predict(endpoints: Sequence[Endpoint], request: Request, match: PrefixMatch) -> list[Candidate]:
    """A candidate for each engine."""
    known = sorted(each.pace.token_s for each in endpoints if each.pace.token_s)
    usual_s = known[(len(known) - 1) // 2] if known else START_S
    return [_candidate(each, request, match, each.pace.expected_s(usual_s, request.now)) for each in endpoints]


def _candidate(endpoint: Endpoint, request: Request, match: PrefixMatch, token_s: float) -> Candidate:
    blocks, by_tier = match.nodes.get(endpoint.node, _NOT_HELD)
    if match.in_flight is not None and match.in_flight[0] is endpoint and match.in_flight[1] > blocks:
        blocks, by_tier = match.in_flight[1], (match.in_flight[1], 0, 0, 0)
    block_s = match.block_tokens * token_s
    local, pulled, read_s = blocks, 0, 0.0
    # Agents read only what they get sooner than the engine computes it.
    if on_disk := by_tier[2]:
        read_s = endpoint.reads.disk.seconds(on_disk * match.block_tokens * match.token_bytes)
        if read_s >= on_disk * block_s:
            local, read_s = blocks - on_disk, 0.0
    if endpoint.node and match.reach > local:
        pull_s = _pull_s(endpoint.reads, match, local)
        if pull_s < (match.reach - local) * block_s:
            pulled, read_s = match.reach - local, read_s + pull_s
    local, pulled = local * match.block_tokens, pulled * match.block_tokens
    queue_s = endpoint.pace.queue_s(request.now)
    if (of_others := endpoint.load.waiting - endpoint.pace.sent) > 0:  # taken to be like this request
        queue_s += of_others * max(request.tokens, REST_TOKENS) * token_s
    prefill_s = max(request.tokens - local - pulled, REST_TOKENS) * token_s
    return Candidate(endpoint, local, by_tier, pulled, read_s, queue_s, prefill_s, token_s)


def _pull_s(reads: Reads, match: PrefixMatch, first: int) -> float:
    """For the blocks from ``first`` on: from the holder's memory, then its disk, then from elsewhere."""
    held, by_tier = match.nodes.get(match.holder, _NOT_HELD)
    size = match.block_tokens * match.token_bytes
    there = max(0, min(held, match.reach) - first)
    on_disk = min(there, by_tier[2])
    seconds = 0.0
    if there > on_disk:
        tier = Tier.HBM if by_tier[0] > by_tier[1] else Tier.DRAM
        seconds = reads.of(match.holder, tier).seconds((there - on_disk) * size + match.holder_gives_bytes)
    if on_disk:
        seconds += reads.of(match.holder, Tier.SSD).seconds(on_disk * size)
    if rest := match.reach - first - there:
        seconds += (reads.shared or reads.peers).seconds(rest * size)
    return seconds
