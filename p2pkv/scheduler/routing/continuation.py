"""Estimates a prompt's length and cached prefix from earlier turns of its conversation, and decides whether routing can
rely on that. This module performs no I/O.

    |------- known: tokenized earlier -------|---- later turns ----|-- last reply --|-- new --|

The index shows which nodes hold the known part. They are assumed to hold the later turns too. Engines look up their own
block hashes, so a wrong estimate costs a fetch or a prefill, and never gives wrong KV.

The estimate has these known errors:

* Some chat templates drop earlier reasoning when the user writes again. Until a tokenization reveals that, the hit is
  overstated, and a decoder may compute a prompt that a prefiller should have.
* With several routers, turns that a client wrote itself count as cached.
* Concurrent branches that add the same new text to a conversation may each compute that text.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from p2pkv.query.coverage import Held
from p2pkv.query.kv_groups import PromptKeys
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.requests.body import Span
from p2pkv.scheduler.routing.context import DENSE_TOKEN_BYTES
from p2pkv.scheduler.routing.disaggregation import FREE_TOKENS
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.in_flight import InFlightPrompt
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.predict import PrefixMatch
from p2pkv.scheduler.routing.prefix_table import Shared

WAIT_SHARE: Final = 1 / 2
"""The unknown share of a prompt above which the request waits for its tokens."""
REFRESH_SHARE: Final = 1 / 4
"""The unknown share above which a prompt is tokenized in the background. In all, a growing conversation is then
tokenized for at most four times its final length.
"""
REFRESH_S: Final = 600.0
"""The age in seconds at which known keys are refreshed. Templates may include the date, or change with a rollout."""
UNLISTED_SHARE: Final = 1 / 32
"""The share at a cached prompt's end that the index may lack, because nodes may announce only a sample of the keys."""


class Tokenization(StrEnum):
    """Why a prompt is tokenized. The values are metric labels."""

    # The request waits:
    NEW = "new"
    AMBIGUOUS = "ambiguous"
    CONTEXT = "context"
    PREFILL = "prefill"
    BUSY = "busy"
    # In the background:
    REFRESH = "refresh"
    BLOCKS = "blocks"
    WAITING = "waiting"


@dataclass(slots=True)
class KnownPrompt:
    """What the router keeps of a prompt that it has tokenized.

    Attributes:
        keys: the index keys, without the full block hashes.
        hashing: identifies the caches and the hash settings for which ``keys`` are valid.
        fallback: why the index cannot locate this conversation, or None.
        refreshing: True while a later turn is being tokenized.
    """

    tokens: int
    keys: Sequence[PromptKeys]
    hashing: int
    tokenized_at: float
    fallback: Fallback | None
    refreshing: bool = False

    def is_rewritten_in(self, later: Sequence[PromptKeys]) -> bool:
        """Return whether a later turn's keys differ from these in more than the generation prompt."""
        return bool(later) and any(
            not any(each.lead[1].startswith(own.prefix(self.tokens - FREE_TOKENS).lead[1]) for each in later)
            for own in self.keys
        )


@dataclass(slots=True)
class Turn:
    """A prompt that the router has sent to an engine. ``continued`` is set once it has sent a longer one."""

    endpoint: Endpoint
    in_flight: InFlightPrompt | None
    failed: bool = False
    continued: bool = False


@dataclass(frozen=True, slots=True)
class Continuation:
    """A prompt that starts with a known one.

    Attributes:
        size: the prompt's size in bytes.
        reply: the bytes of the model's last reply.
        turn: the conversation's latest prompt that this router has sent, or None.
        rewritten: True if the chat template may render the known part differently now.
    """

    size: int
    reply: Span
    known: Shared[KnownPrompt]
    turn: Shared[Turn] | None
    rewritten: bool

    @property
    def exact(self) -> bool:
        """Whether the prompt is the known one, so that nothing is estimated."""
        return self.known.whole and self.known.size == self.size

    @property
    def tokens(self) -> int:
        """The estimated length of the prompt."""
        return self._tokens_in(self.size)

    @property
    def most_tokens(self) -> int:
        """An upper bound of the prompt's length. A token has at least one byte."""
        return self.known.value.tokens + self.size - self.known.size

    @property
    def follows_turn(self) -> bool:
        """Whether :attr:`turn` is the previous turn, so that no other router has served one since."""
        return self.turn is not None and self.turn.whole and 0 < self.reply.begin <= self.turn.size

    def keys(self) -> Sequence[PromptKeys]:
        """Return the index keys of the known part."""
        keys = self.known.value.keys
        return keys if self.exact else [each.prefix(self._known_tokens) for each in keys]

    def doubt(self, engines: Engines, output_tokens: int, truncated_to: float | None) -> Tokenization | None:
        """Return why the request must wait for its tokens whatever the index shows, or None."""
        if self.size - self.known.size > WAIT_SHARE * self.size:
            return Tokenization.NEW
        if self._length_matters(engines, output_tokens, truncated_to):
            return Tokenization.CONTEXT
        if self.exact:
            return None
        sent, whole = self._sent_bytes, self._appends
        if self.turn is not None and self.turn.value.continued and self.reply.begin > sent:
            return Tokenization.NEW  # the client has edited earlier messages, so the later turns are not cached
        if not whole and any(layout.window_tokens for each in self.known.value.keys for layout in each.groups):
            return Tokenization.NEW  # there may be no window or state checkpoint where the prompts diverge
        # An engine has the reply cached only if the template renders it as it was generated.
        uncertain = self._tokens_in(self.reply.end - (max(sent, self.reply.begin) if whole else sent))
        return Tokenization.PREFILL if engines.prefillers and (self.rewritten or uncertain > FREE_TOKENS) else None

    def is_ambiguous(self, match: PrefixMatch, decoders: Sequence[Endpoint]) -> bool:
        """Return whether several engines' nodes hold as much of the known part, and any may have the later turns."""
        if self.follows_turn and _is_intact(match):
            return False
        depths = [match.nodes[node][0] for node in match.nodes.keys() & {each.node for each in decoders}]
        return depths.count(max(depths, default=0)) > 1

    def assumes_unseen_turns(self, match: PrefixMatch) -> bool:
        """Return whether :meth:`extend` would count many tokens that only another router can have sent to an engine."""
        unseen = self._tokens_in(self.reply.begin - self._sent_bytes)
        return self._appends and unseen > FREE_TOKENS and _is_intact(match)

    def confirms_unseen_turns(self, exact: PrefixMatch) -> bool:
        """Return whether the lookup of the prompt's own tokens shows that another router has served it in part."""
        sent, served = self._tokens_in(self._sent_bytes), self._tokens_in(self.reply.begin)
        return served - sent > FREE_TOKENS and exact.reach * exact.block_tokens > (sent + served) / 2

    def needs_refresh(self, endpoint: Endpoint, now: float) -> bool:
        """Return whether to tokenize the prompt in the background, once it has been sent to ``endpoint``."""
        known = self.known.value
        return not known.refreshing and (
            self.size - self.known.size > REFRESH_SHARE * self.size
            or now - known.tokenized_at >= REFRESH_S
            or (known.fallback is not None and known.fallback.cause is Cause.TOKENS_UNKNOWN)
            # The new engine will never hold the old keys, which would draw the conversation back.
            or (self.rewritten and self.turn is not None and self.turn.value.endpoint is not endpoint)
        )

    def continues_in(self, layout: int | None) -> bool:
        """Return whether the later turns may be cached in a layout. They are not if another one has served them."""
        return self.turn is None or layout is None or self.turn.value.endpoint.layout in (None, layout)

    def extend(self, match: PrefixMatch, now: float) -> PrefixMatch:
        """Add the later turns to the lookup of the known part."""
        if self.exact or not match.keys:
            return match
        turn, block_tokens = self.turn.value if self.turn else None, match.block_tokens
        sent = self._tokens_in(self._sent_bytes) // block_tokens
        served = max(sent, self._tokens_in(self.reply.begin) // block_tokens) if self._appends else sent
        if turn is not None and turn.in_flight is not None and now < turn.in_flight.until:
            evicted = match.reach < turn.in_flight.listed and not _is_intact(match)
            if sent > match.reach and (turn.in_flight.until == math.inf or not evicted):
                match = match._replace(in_flight=(turn.endpoint, sent))
            if turn.in_flight.until == math.inf and served == sent:
                return match  # other nodes cannot pull it yet
        if (reach := match.reach) >= served or not _is_intact(match):
            return match

        def extended(held: Held) -> Held:
            blocks, tiers = held
            if blocks < reach:
                return held
            slowest = max(tier for tier, count in enumerate(tiers) if count)
            hbm, dram, ssd, shared = (n + (served - blocks) * (tier == slowest) for tier, n in enumerate(tiers))
            return served, (hbm, dram, ssd, shared)

        holders = {node for node, (blocks, _) in match.nodes.items() if blocks >= reach}
        if turn is not None and self.follows_turn and turn.endpoint.node in holders:
            holders = {turn.endpoint.node}
        if (local := match.on_nodes) is not None:
            match = match._replace(on_nodes=lambda on: extended(local(on)) if on[0] in holders else local(on))
        return match._replace(
            reach=served,
            nodes=match.nodes | {node: extended(match.nodes[node]) for node in holders},
            holder=match.holder if match.holder in holders else next(iter(holders), match.holder),
        )

    @property
    def _appends(self) -> bool:
        """Whether the prompt leaves its latest known turn unchanged."""
        return (self.turn or self.known).whole

    @property
    def _sent_bytes(self) -> int:
        return max(self.known.size, self.turn.size if self.turn else 0)

    @property
    def _known_tokens(self) -> int:
        """The tokens that the prompt shares with the known one. The estimate is low if it lacks that prompt's end."""
        return max(0, self.known.value.tokens - (self.known.prompt_bytes - self.known.size) // DENSE_TOKEN_BYTES)

    def _tokens_in(self, size: int) -> int:
        return self.known.value.tokens * size // max(1, self.known.prompt_bytes)

    def _length_matters(self, engines: Engines, output_tokens: int, truncated_to: float | None) -> bool:
        """Return whether the exact length could change which engines fit, or which tokens they keep."""
        limits = {each.context_tokens for each in (*engines.decoders, *engines.prefillers, *engines.spare)}
        most = self.most_tokens + max(1, output_tokens)
        if truncated_to is not None and (self.most_tokens >= truncated_to or most >= min(limits)):
            return True
        if self.exact or (len(limits) == 1 and not engines.prefillers):
            return False
        return any((0 if self.rewritten else self._known_tokens) <= limit < most for limit in limits)


def _is_intact(match: PrefixMatch) -> bool:
    """Return whether the cell still has the known part. Otherwise the later turns are of no use."""
    return match.reach >= max(1, len(match.keys) * (1 - UNLISTED_SHARE) - match.page_blocks)
