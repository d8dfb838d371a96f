"""Has one engine compute a new prompt and another load it, and compares the hit with a recompute.

Every prefill has its own cache salt. A new salt forces a recompute without clearing any cache, and ensures that the
blocks of a hit can only have come from the first engine.
"""

from __future__ import annotations

import math
import random
import secrets
import time
from collections.abc import Callable
from typing import Final

import msgspec

from p2pkv.cli.verification import causes
from p2pkv.cli.verification.answers import Answer
from p2pkv.cli.verification.causes import Cause, CellView
from p2pkv.cli.verification.engine import Engine
from p2pkv.cli.verification.probes import PHRASE_TOKENS, Comparison, compare, make_probes
from p2pkv.connectors.link.verify_reports import SALT_PREFIX
from p2pkv.errors import InvalidArgument, P2PKVError

TOKENS: Final = 2_048
TOKENS_MAX: Final = 262_144
BLOCKS_MIN: Final = 3
"""Minimum number of blocks in the default prompt. With speculative decoding, vLLM recomputes a hit's last block."""
GROWTH: Final = 4
"""Factor by which the default prompt grows after an engine has preferred to recompute it."""
WAITS_S: Final = (1.0, 2.0, 4.0)
"""The time that each attempt allows for saving and announcing the blocks, which normally takes 0.3 s."""
RECHECK_BATCHES: Final = (5, 3)
"""The batch size of each further round of probes after a difference. Other sizes round differently on a GPU."""
TOKEN_IDS: Final = (range(1_000, 20_000), range(16, 1_000), range(16, 96))
"""Ranges of ordinary tokens, from real vocabularies down to those of test models. The API does not give the size."""


class Result(msgspec.Struct, kw_only=True):
    """The outcome for one engine. A value is None if it was not measured."""

    url: str
    ok: bool = False
    prompt_tokens: int | None = None
    cached_tokens: int | None = None
    hit_ttft_ms: float | None = None
    recompute_ttft_ms: float | None = None
    logprob_difference: float | None = None
    tolerance: float | None = None
    cause: Cause | None = None


def verify_pair(source: Engine, reader: Engine, tokens: int | None, cell: Callable[[], CellView]) -> Result:
    """Test whether ``reader`` loads the right KV for a prompt that ``source`` has computed.

    Args:
        tokens: the length of the shared prefix, or None to derive it.
        cell: queries an agent. It is called only to explain a miss.
    """
    result = Result(url=reader.url)
    try:
        result.cause = _verify(source, reader, tokens, cell, result)
    except P2PKVError as error:
        result.cause = Cause("request-failed", error.problem, error.hint)
    result.ok = result.cause is None
    return result


def _verify(
    source: Engine, reader: Engine, asked: int | None, cell: Callable[[], CellView], result: Result
) -> Cause | None:
    """Record the measurements in ``result``, and return the cause of a failure."""
    token_ids, warm = _warm_up(source, reader)
    sizes = [each.report.block_tokens for each in warm if each.report and each.report.block_tokens > 0]
    sizes += [int(size) for each in warm if (size := each.after.label(causes.CACHE_CONFIG, "block_size")).isdecimal()]
    block_tokens = max([1, *sizes])
    room = min(TOKENS_MAX, *((each.context_tokens or TOKENS_MAX) - PHRASE_TOKENS for each in (source, reader)))
    wanted = asked or max(BLOCKS_MIN, math.ceil(TOKENS / block_tokens)) * block_tokens
    if min(wanted, room) < block_tokens:
        text = f"only whole blocks are shared, and {min(wanted, room)} tokens are less than a block of {block_tokens}"
        return Cause("prompt-too-short", text, f"Raise {'--tokens' if wanted < room else 'their --max-model-len'}.")

    for wait_s in WAITS_S:
        tokens, salt = min(wanted, room) // block_tokens * block_tokens, _new_salt()
        probes = make_probes(tokens, min(sizes, default=1), token_ids, random.Random(salt))
        computed = source.complete(probes[0], salt)
        time.sleep(wait_s)
        answer = reader.complete(probes[0], salt)
        local, result.cached_tokens = answer.cached_tokens or (0, None)
        result.prompt_tokens = len(probes[0])
        if local:
            text = f"{source.url} and {reader.url} are the same engine: the prompt was in its own prefix cache"
            return Cause("same-engine", text, "Pass each engine's own address, not a router's or a load balancer's.")
        if result.cached_tokens:
            result.hit_ttft_ms = round(answer.ttft_s * 1e3, 1)
            source_problem = source.problem(computed) or causes.of_pair(computed, answer)
            if source.hands_over and source_problem:  # the hit came from its decode worker
                return source_problem
            if answer.report and answer.report.is_kv_unused:  # the logprobs would match even after a wrong load
                return None
            return _check_hit(source, reader, probes, salt, answer, result)
        result.recompute_ttft_ms = round(answer.ttft_s * 1e3, 1) if answer.cached_tokens else None
        cause = source.problem(computed) or reader.problem(answer)
        cause = cause or causes.of_pair(computed, answer)
        if cause and cause.name != "no-agent":  # an idle engine may not have noticed yet that its agent has started
            break
        if causes.prefers_recompute(answer) and not asked:
            wanted *= GROWTH
    return cause or causes.of_miss(computed, answer, cell(), adapter=reader.is_adapter)


def _warm_up(*engines: Engine) -> tuple[range, list[Answer]]:
    """Send each engine a short prompt. Return token IDs that all of them accept, and their answers."""
    candidates = list(TOKEN_IDS)
    while True:
        token_ids = candidates.pop(0)
        try:
            return token_ids, [each.complete(list(token_ids[-PHRASE_TOKENS:]), _new_salt()) for each in engines]
        except InvalidArgument as error:
            if not candidates or engines[0].vocabulary_error not in error.problem:
                raise


def _check_hit(
    source: Engine, reader: Engine, probes: list[list[int]], salt: str, hit: Answer, result: Result
) -> Cause | None:
    hits = [[hit.logprobs, *reader.probe(probes[1:], salt)]]
    at_source = source.probe(probes, salt)
    recomputed = reader.complete(probes[0], own_salt := _new_salt())
    if any(recomputed.cached_tokens or ()):
        text = "the engine reused cached blocks despite a new cache salt, so there is no recompute to compare with"
        return Cause("inconclusive", text, "Bypass any proxy that removes or replaces cache_salt.")
    result.recompute_ttft_ms = round(recomputed.ttft_s * 1e3, 1)
    recomputes = [[recomputed.logprobs, *reader.probe(probes[1:], own_salt)]]
    comparison = compare(hits, recomputes, at_source)
    for at_once in RECHECK_BATCHES:
        if comparison.equal:
            break
        hits.append(reader.probe(probes, salt, at_once))
        # A prefill in two parts rounds differently, as it would next to other requests.
        reader.probe([probes[0][: len(probes[0]) // at_once], probes[0]], own_salt := _new_salt(), at_once=1)
        recomputes.append(reader.probe(probes, own_salt, at_once))
        comparison = compare(hits, recomputes, at_source)
    result.logprob_difference, result.tolerance = round(comparison.difference, 4), round(comparison.tolerance, 4)
    return None if comparison.equal else _of_difference(comparison)


def _of_difference(comparison: Comparison) -> Cause:
    if comparison.too_noisy:
        text = "the engine's own recomputes differ so much that wrong KV cannot be told from noise"
        return Cause("inconclusive", text, "Repeat this when the engine is idle, or with VLLM_BATCH_INVARIANT=1.")
    text = "the engine loaded wrong KV: the hit's log probabilities differ from those of a recompute"
    todo = "Stop sharing on these engines, run `p2pkv doctor --gpu`, and report this with a support bundle."
    if comparison.engines_differ:
        text += "; the two engines also disagree without the cache"
        todo = "Check that they have the same weights, and remove the connector's `revision` option if it is set."
    return Cause("wrong-kv", text, todo)


def _new_salt() -> str:
    return SALT_PREFIX + secrets.token_hex(16)
