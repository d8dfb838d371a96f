"""Counts a node's prompt tokens by source, and the computed ones by cause."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from p2pkv.agent.misses.checkpoints import LostCheckpoint
from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import PrefixIndex
from p2pkv.wire.causes import EVICTION_AGES_S, Cause, CheckpointTotals, MissTotals
from p2pkv.wire.token_sources import TokenSource

HISTORY_RECORDS: Final = 1 << 19
"""Number of blocks that the history remembers, in 4 MiB."""
REPORT_TOKENS_MAX: Final = 1 << 40
"""Maximum number of tokens in a report: months of an engine's work, and far from the 64 bits of a total on the wire."""
PREFILL_WAIT_S: Final = 120.0
"""Time in seconds after a lookup within which a report may belong to it."""
AWAITED_PROMPTS_MAX: Final = 1_024

_FATES: Final = (Cause.NEW, Cause.NOT_STORED, Cause.NODE_LOST)
"""The causes of the first counts of ``explain_misses``. The others are the age buckets of evicted blocks."""
_ALL_NEW: Final = ([1], 0.0)

_Sample = tuple[list[int], float]
"""The result of ``explain_misses``."""


class _Awaited(NamedTuple):
    """Tokens before a lost checkpoint, which an engine is about to report as ``no_checkpoint``."""

    tokens: int
    sample: _Sample
    until: float


class MissCounter:
    """The prompt tokens of this node's engines, and the causes of those that they computed. Not thread-safe.

    Args:
        index: the cell's index, which starts to keep a history.
        clock: callback that returns monotonic time in seconds.

    Attributes:
        shard_prompt_tokens: the tokens that :meth:`add_shard_lookup` has counted. :meth:`totals` omits them.
        shard_evicted_tokens: those of them whose blocks had been evicted.
    """

    def __init__(self, index: PrefixIndex, clock: Callable[[], float], records: int = HISTORY_RECORDS) -> None:
        index.keep_history(records, EVICTION_AGES_S)
        self.shard_prompt_tokens = 0
        self.shard_evicted_tokens = 0
        self._index = index
        self._clock = clock
        self._began_at = clock()
        self._stride = 1.0  # the history samples one block in this many
        self._prompt_tokens = 0
        self._unreported_tokens = 0
        self._sources = {source.value: 0 for source in TokenSource}
        self._computed = {cause.value: 0 for cause in Cause}
        self._by_fate = [0] * (len(_FATES) + len(EVICTION_AGES_S) + 1)
        self._evicted_token_seconds = 0.0
        self._last_samples: dict[int, _Sample] = {}  # by the logarithm of the miss's length
        self._awaited: dict[int, _Awaited] = {}  # by the key of the last block, oldest first

    @property
    def prompt_tokens(self) -> int:
        """The tokens counted so far, whether cached or computed."""
        return self._prompt_tokens

    def checkpoint_totals(self) -> CheckpointTotals:
        """Return the counters that the capacity curve needs."""
        omitted_tokens = self._computed[Cause.UNCACHEABLE] + self._computed[Cause.PREEMPTED]
        return CheckpointTotals(self._prompt_tokens - omitted_tokens, self._computed[Cause.NO_CHECKPOINT])

    def add_sources(self, sources: Mapping[str, int]) -> None:
        """Count an engine's prompts by source. A source that this version does not know counts as ``other``.

        Raises:
            InvalidArgument: the report has too many tokens.
        """
        if sum(sources.values()) > REPORT_TOKENS_MAX:
            raise InvalidArgument("the engine's prefill report has too many tokens", limit=REPORT_TOKENS_MAX)
        for name, tokens in sources.items():
            self._sources[name if name in self._sources else TokenSource.OTHER] += tokens

    def mark_unreported(self, tokens: int) -> None:
        """Record that the client of these counted tokens reports no sources, so that the hit rate omits them."""
        self._unreported_tokens += tokens

    def add_prompt(self, tokens: int) -> None:
        """Count prompt tokens, whether cached or computed."""
        self._prompt_tokens += tokens

    def add_computed(self, cause: Cause, tokens: int) -> None:
        """Count computed tokens whose cause the caller knows."""
        self._computed[cause] += tokens

    def add_reported(self, cached_tokens: int, computed: Mapping[str, int]) -> None:
        """Count the prompt tokens that an engine explains itself.

        A cause that this version does not know, or an eviction without an age, counts as uncacheable.

        Raises:
            InvalidArgument: the report has too many tokens.
        """
        if (total := cached_tokens + sum(computed.values())) > REPORT_TOKENS_MAX:
            raise InvalidArgument("the engine's prefill report has too many tokens", limit=REPORT_TOKENS_MAX)
        self._prompt_tokens += total
        for name, tokens in computed.items():
            if name == Cause.NO_CHECKPOINT:
                self._add_without_checkpoint(tokens)
            else:
                is_valid = name in self._computed and name != Cause.EVICTED
                self._computed[name if is_valid else Cause.UNCACHEABLE] += tokens

    def expect_report(self, lost: LostCheckpoint) -> None:
        """Prepare for an engine's report. The engine sees only that a checkpoint is absent, and not why."""
        weight = self._weight(lost)
        tokens = round(weight * len(lost.blocks) * lost.layout.block_tokens)
        last_key = lost.blocks.unpacked[-1]
        self._awaited.pop(last_key, None)  # of several requests for one prefix, only the first computes it
        self._awaited[last_key] = _Awaited(tokens, self._sample_of(lost), self._clock() + weight * PREFILL_WAIT_S)
        if len(self._awaited) > AWAITED_PROMPTS_MAX:
            del self._awaited[next(iter(self._awaited))]

    def add_lost_checkpoint(self, lost: LostCheckpoint, tokens: int) -> None:
        """Count tokens that a client computes because of a lost checkpoint, if it sends no reports."""
        self._divide(tokens, self._sample_of(lost))

    def add_shard_checkpoint(self, lost: LostCheckpoint) -> None:
        """Count the tokens before a checkpoint that any shard but an engine's first has lost."""
        counts, _ = self._sample_of(lost)
        tokens = round(self._weight(lost) * len(lost.blocks) * lost.layout.block_tokens)
        self.shard_evicted_tokens += tokens * sum(counts[len(_FATES) :]) // sum(counts)

    def _sample_of(self, lost: LostCheckpoint) -> _Sample:
        return self._index.explain_misses(lost.departed_keys, self._clock() - self._began_at)

    def _weight(self, lost: LostCheckpoint) -> float:
        """Return how many lost checkpoints this one stands for. The history samples no block of the others."""
        unsampled_share = (1 - 1 / self._stride) ** lost.checkpoint_blocks if lost.checkpoint_blocks else 0.0
        return 1 / (1 - unsampled_share)

    def _add_without_checkpoint(self, tokens: int) -> None:
        """Count reported tokens. A report names no prompt, so they belong to the oldest lookups that await some."""
        now = self._clock()
        while tokens and self._awaited:
            last_key, awaited = next(iter(self._awaited.items()))
            is_current = now < awaited.until
            taken = min(tokens, awaited.tokens) if is_current else 0
            self._divide(taken, awaited.sample)
            tokens -= taken
            if is_current and taken < awaited.tokens:
                self._awaited[last_key] = awaited._replace(tokens=awaited.tokens - taken)
            else:
                del self._awaited[last_key]
        self._computed[Cause.NO_CHECKPOINT] += tokens

    def add_missing(self, keys: bytes, block_tokens: int) -> None:
        """Count blocks that a lookup did not find, dividing their tokens as the sampled ones among them divide.

        A miss without a sampled block is divided like the last sampled miss of a similar length. Short misses are
        sampled less often than long ones, and have other causes.
        """
        blocks = len(keys) // KEY_BYTES
        sample = self._index.explain_misses(keys, self._clock() - self._began_at)
        if any(sample[0]):
            self._last_samples[blocks.bit_length()] = sample
        self._divide(blocks * block_tokens, self._last_samples.get(blocks.bit_length(), _ALL_NEW))

    def _divide(self, tokens: int, sample: _Sample) -> None:
        counts, evicted_age_s = sample
        sampled = sum(counts)
        self._evicted_token_seconds += evicted_age_s * tokens / sampled
        for fate, count in enumerate(counts):
            if count:
                share = tokens * count // sampled
                self._by_fate[fate] += share
                tokens, sampled = tokens - share, sampled - count

    def add_shard_lookup(self, prompt_blocks: int, missing_keys: bytes, block_tokens: int) -> None:
        """Count a lookup of any shard but an engine's first. The engine reports its prefills only to that one."""
        self.shard_prompt_tokens += prompt_blocks * block_tokens
        counts, _ = self._index.explain_misses(missing_keys, self._clock() - self._began_at)
        if any(counts):
            missing_tokens = len(missing_keys) // KEY_BYTES * block_tokens
            self.shard_evicted_tokens += missing_tokens * sum(counts[len(_FATES) :]) // sum(counts)

    def tick(self) -> None:
        """Update the history's clock and sampling. Called about once a second."""
        _, self._stride = self._index.advance_history(self._clock() - self._began_at)

    def totals(self) -> MissTotals:
        """Return a snapshot of the counters."""
        history_s, stride = self._index.advance_history(self._clock() - self._began_at)
        computed, by_age = dict(self._computed), self._by_fate[len(_FATES) :]
        for cause, tokens in zip(_FATES, self._by_fate, strict=False):
            computed[cause] += tokens
        computed[Cause.EVICTED] += sum(by_age)
        return MissTotals(
            self._prompt_tokens,
            computed,
            by_age,
            self._evicted_token_seconds,
            history_s,
            stride,
            sources=dict(self._sources),
            unreported_tokens=self._unreported_tokens,
        )
