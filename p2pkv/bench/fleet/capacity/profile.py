"""The distributions from which sessions are drawn: those of the public agentic trace, or of the user's."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from p2pkv.bench import trace
from p2pkv.bench.fleet.sizing import FULL_TOKENS
from p2pkv.bench.report import percentile
from p2pkv.bench.sessions import with_sessions
from p2pkv.errors import InvalidArgument

TRACED_TOKENS_PER_S: Final = 60.0
"""The assumed decode speed in a trace. A trace has only arrival times, so its gaps include the answers."""
PAUSE_MIN_S: Final = 1.0
INPUT_TOKENS_MIN: Final = 8
SHARES: Final = (0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.98, 0.99)
"""The quantiles that describe a distribution. Larger values are capped, because one would dominate a whole point."""
STRATA: Final = 1_000
COMPACTED_SHARE_MAX: Final = 0.75
"""A changed history counts as compacted if the prompt shrinks to this share or less, and otherwise as edited."""


class Profile(NamedTuple):
    """Sessions at full size. Each sequence has ``STRATA`` equally likely values, in ascending order.

    Attributes:
        system_tokens: the prefix that all sessions share.
        input_tokens: what a turn adds to the previous prompt and its answer.
        edit_rate: the share of the later turns that replace the end of the history.
        edited_share: the share of the history that such a turn replaces.
        compaction_rate: the share of the later turns that replace all of it, after the system prompt, with a summary.
        compacted_share: the length of such a prompt, over that of the previous one.
    """

    system_tokens: float
    first_tokens: tuple[float, ...]
    input_tokens: tuple[float, ...]
    output_tokens: tuple[float, ...]
    pause_s: tuple[float, ...]
    turns: tuple[float, ...]
    edit_rate: float
    edited_share: tuple[float, ...]
    compaction_rate: float
    compacted_share: tuple[float, ...]


def _interpolate(*quantiles: float) -> tuple[float, ...]:
    middles = (np.arange(STRATA) + 0.5) / STRATA
    return tuple(map(float, np.exp(np.interp(middles, SHARES, np.log(quantiles)))))


AGENTIC: Final = Profile(
    system_tokens=13_100,
    first_tokens=_interpolate(8_090, 13_100, 15_700, 18_700, 66_400, 98_700, 118_000, 123_000, 127_000),
    input_tokens=_interpolate(8, 8, 10.5, 213, 856, 2_450, 4_810, 8_220, 12_100),
    output_tokens=_interpolate(1, 104, 139, 218, 425, 866, 1_410, 2_530, 3_630),
    pause_s=_interpolate(1, 4.72, 6.8, 11, 22.5, 79.2, 176, 453, 926),
    turns=_interpolate(3, 6.9, 16.8, 37, 65.2, 100, 121, 153, 168),
    edit_rate=0.0162,
    edited_share=_interpolate(0.00671, 0.229, 0.65, 0.838, 0.932, 1, 1, 1, 1),
    compaction_rate=0.00593,
    compacted_share=_interpolate(0.126, 0.153, 0.217, 0.406, 0.618, 0.715, 0.729, 0.738, 0.742),
)
"""What :func:`from_trace` finds in the coding-agent sessions of callanjfox/kv-cache-tester (Apache-2.0). Their blocks
show no sharing between sessions, so the system prompt is the median that their metadata states, with the tools.
"""


def from_trace(path: Path) -> Profile:
    """Return a trace's distributions. Its prompts are scaled so that nine in ten fit ``FULL_TOKENS``.

    Raises:
        InvalidArgument: the file cannot be read, or lacks sessions or output lengths.
    """
    requests = trace.read(path)
    sessions = _group_by_session(requests)
    pairs = [pair for turns in sessions for pair in itertools.pairwise(turns)]
    continued = [(before, after) for before, after in pairs if not _changed_blocks(before, after)]
    hint = "Omit --trace, or name other scenarios with --scenario."
    if not continued:
        message = "capacity needs a trace with sessions in which a prompt extends the previous one"
        raise InvalidArgument(message, path=path, hint=hint)
    if all(request.output_tokens == 1 for request in requests):
        raise InvalidArgument("capacity needs a trace with output_length", path=path, hint=hint)
    block_tokens = FULL_TOKENS / percentile([len(request.chain) for request in requests], 90)
    firsts = [len(turns[0].chain) * block_tokens for turns in sessions]
    inputs = [_added_blocks(before, after) * block_tokens - before.output_tokens for before, after in continued]
    pauses = [after.at_s - before.at_s - before.output_tokens / TRACED_TOKENS_PER_S for before, after in pairs]
    edited_shares = []
    compacted_shares = []
    for before, after in pairs:
        changed_blocks = _changed_blocks(before, after)
        length_share = len(after.chain) / len(before.chain)
        if changed_blocks and length_share <= COMPACTED_SHARE_MAX:
            compacted_shares.append(length_share)
        elif changed_blocks:
            edited_shares.append(changed_blocks / len(before.chain))
    return Profile(
        system_tokens=_shared_blocks([turns[0] for turns in sessions]) * block_tokens,
        first_tokens=_summarize([tokens for tokens in firsts if tokens <= FULL_TOKENS] or [FULL_TOKENS], 1),
        input_tokens=_summarize(inputs, INPUT_TOKENS_MIN),
        output_tokens=_summarize([request.output_tokens for request in requests], 1),
        pause_s=_summarize(pauses, PAUSE_MIN_S),
        turns=_summarize([len(turns) for turns in sessions], 1),
        edit_rate=len(edited_shares) / len(pairs),
        edited_share=_summarize(edited_shares or [1], 0),
        compaction_rate=len(compacted_shares) / len(pairs),
        compacted_share=_summarize(compacted_shares or [1], 0),
    )


def _group_by_session(requests: Sequence[trace.Request]) -> list[list[trace.Request]]:
    """Prefer the trace's own sessions, because inference takes a compacted history for a new session."""
    are_named = all(request.named_session is not None for request in requests)
    sessions: dict[object, list[trace.Request]] = {}
    for request in requests if are_named else with_sessions(requests):
        session = request.named_session if are_named else request.session
        sessions.setdefault(session, []).append(request)
    return list(sessions.values())


def _changed_blocks(before: trace.Request, after: trace.Request) -> int:
    """Return the blocks of a prompt that the next one lacks, or 0 if that is only the last, which may be partial."""
    equal_blocks = sum(old == new for old, new in zip(before.chain, after.chain, strict=False))
    changed_blocks = len(before.chain) - equal_blocks
    return changed_blocks if changed_blocks > 1 else 0


def _added_blocks(before: trace.Request, after: trace.Request) -> float:
    """Return a prompt's growth. It is often less than a block, so use the lengths in tokens if there are any."""
    if before.prompt_tokens and after.prompt_tokens:
        return len(after.chain) * (1 - before.prompt_tokens / after.prompt_tokens)
    return len(after.chain) - len(before.chain)


def _shared_blocks(first_turns: Sequence[trace.Request]) -> int:
    """Return the length of the longest prefix with which most sessions start."""
    sessions_by_block = Counter(block for request in first_turns for block in request.chain)
    return sum(sessions > max(1, len(first_turns) / 2) for sessions in sessions_by_block.values())


def _summarize(values: Sequence[float], least: float) -> tuple[float, ...]:
    return _interpolate(*np.maximum(least, np.quantile(values, SHARES)))
