"""Obtains the length and the index keys of a request's prompt: from earlier turns of its conversation where possible,
and otherwise by tokenizing it. See ``docs/router.md``.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from p2pkv.errors import InvalidArgument
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.vllm_hashes import TOKEN_BYTES
from p2pkv.query.kv_groups import PromptKeys
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.endpoint import Endpoint, ServedModel, with_ranks
from p2pkv.scheduler.requests.body import BYTES_PER_TOKEN, RequestBody
from p2pkv.scheduler.requests.outline import Outline, has_user_message, outline_of
from p2pkv.scheduler.requests.session import credentials
from p2pkv.scheduler.requests.tokens import THREAD_BYTES, RequestTokenizer, Tokens, needs_tokenizer
from p2pkv.scheduler.routing.context import DENSE_TOKEN_BYTES, long_enough
from p2pkv.scheduler.routing.continuation import Continuation, KnownPrompt, Tokenization, Turn
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.in_flight import InFlightPrompt
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.prefix_table import PrefixTable

KNOWN_BYTES: Final = 128 << 20
"""Memory for the keys of tokenized prompts. 100,000 tokens in 64-token blocks take 13 KiB per group and shard."""
TURNS_BYTES: Final = 32 << 20
BACKGROUND_MAX: Final = 64
BACKGROUND_BYTES: Final = 64 << 20
"""Total size of the bodies in background tokenization beyond which further requests get none."""
REWRITES_S: Final = 3_600.0
"""Seconds for which the router remembers that a model's template has rewritten earlier turns."""
OTHER_ROUTERS_S: Final = 600.0
"""Seconds for which the router assumes that other routers serve the turns that it misses, once it has verified that."""
THREAD_MESSAGES: Final = 1_000
LMCACHE_TAG: Final = "lmcache.tag."


class Reading(NamedTuple):
    """A prompt's length and index keys, from its tokens or from an estimate.

    Attributes:
        context_tokens: the context length that the request needs.
        counted: True if the length is expected to equal the engine's own token count.
        query: selects the caches of the request's engines.
        keys: the index keys in each of these caches.
        fallback: why the index cannot locate the prompt, or None.
    """

    tokens: Tokens
    context_tokens: int
    counted: bool
    query: PromptQuery
    keys: Sequence[PromptKeys] = ()
    fallback: Fallback | None = None


class Source(NamedTuple):
    """What is needed to tokenize a prompt."""

    body: RequestBody
    outline: Outline | None
    authorization: str
    decoders: Sequence[Endpoint]
    retained: bool


@dataclass(slots=True)
class Prompt:
    """The prompt of one request. It refers to the request body only until the request is sent.

    Attributes:
        reading: what the request is routed by.
        identity: bytes that identify the prompt.
        continuation: the basis of ``reading``, or None if the request has waited for its tokens.
        tokenized: the reading from the prompt's own tokens, once there is one.
    """

    source: Source | None
    reading: Reading
    identity: bytes
    continuation: Continuation | None = None
    tokenized: Reading | None = None
    tokenizing: asyncio.Task[None] | None = None
    known: KnownPrompt | None = None
    turn: Turn | None = None

    @property
    def estimated(self) -> bool:
        """Whether the keys of ``reading`` are those of an earlier turn."""
        return self.continuation is not None and not self.continuation.exact

    async def exact(self) -> Reading:
        """Wait for the background tokenization, if any, and return the reading with full block hashes. It has no keys
        if the prompt was not tokenized.
        """
        if self.tokenizing is not None:
            await asyncio.wait([self.tokenizing])
        return self.tokenized or self.reading._replace(keys=())

    def on_failure(self) -> None:
        """Record that no engine has served the request, so that its prompt does not count as cached."""
        if self.turn is not None:
            self.turn.failed = True

    def on_fallback(self, fallback: Fallback) -> None:
        """Record that the index cannot locate the conversation's next turns either."""
        if self.known is not None:
            self.known.fallback = fallback


class PromptReader:
    """Decides when prompts are tokenized, and remembers the results. Runs on the event loop's thread.

    Attributes:
        recognized: the number of requests that were routed by an earlier turn.
        tokenizations: the number of prompts that were sent to a tokenizer, by reason.
    """

    def __init__(self, observer: Observer, tokenizer: RequestTokenizer) -> None:
        self.recognized = 0
        self.tokenizations = dict.fromkeys(Tokenization, 0)
        self._observer = observer
        self._tokenizer = tokenizer
        self._known = PrefixTable[KnownPrompt](KNOWN_BYTES)
        self._turns = PrefixTable[Turn](TURNS_BYTES)
        self._rewrites_until: dict[str, float] = {}  # only for models that have a cache
        self._other_routers_until = -math.inf
        self._background = Tasks()  # bounded by _is_busy
        self._background_bytes = 0
        self._locks = WeakValueDictionary[Endpoint, asyncio.Lock]()  # of the engines in use by read_waiting()

    async def read(
        self, body: RequestBody, headers: Mapping[str, str], engines: Engines, *, needed: bool, retained: bool
    ) -> Prompt:
        """Read a request's prompt. Text is tokenized only if it is ``needed`` for routing or is to be ``retained``."""
        outline, found, needed = None, None, needed or retained
        if needed and body.prompt is not None and needs_tokenizer(body):
            large = len(body.json.text) > THREAD_BYTES or len(body.prompt.messages) > THREAD_MESSAGES
            arguments = body, credentials(headers)
            outline = await asyncio.to_thread(outline_of, *arguments) if large else outline_of(*arguments)
        source = Source(body, outline, headers.get("authorization", ""), engines.decoders, retained)
        identity = b"" if outline is None else outline.digests[-1].to_bytes(8)
        if outline is not None:
            found = self._recognize(source, outline)
            if reason := self._doubt(source, *found, engines) if found else Tokenization.NEW:
                self.tokenizations[reason] += 1
            elif found:
                self.recognized += 1
                continuation, reading = found
                return Prompt(source, reading, identity, continuation, known=continuation.known.value)
        reading, known = await self._tokenize(source, _tokenizers(source) if needed else ())
        if found and found[0].confirms_unseen_turns(self._observer.match(reading.keys)):
            self._other_routers_until = time.monotonic() + OTHER_ROUTERS_S
        return Prompt(source, reading, identity or reading.tokens.packed, tokenized=reading, known=known)

    def on_sent(self, prompt: Prompt, endpoint: Endpoint, in_flight: InFlightPrompt | None, *, exact: bool) -> None:
        """Record that a prompt is sent to an engine. Start to tokenize it if that is due, or if the caller will need
        the ``exact`` reading.
        """
        source, continuation = prompt.source, prompt.continuation
        if prompt.turn is not None:  # a retry, or the decoder after a prefiller
            prompt.turn.endpoint, prompt.turn.in_flight = endpoint, in_flight
        elif source is not None and source.outline is not None:
            earlier = self._turns.longest(source.outline)
            if earlier is not None and earlier.size < source.outline.size:
                earlier.value.continued = True
            prompt.turn = Turn(endpoint, in_flight)
            self._turns.add(source.outline, prompt.turn)
            if exact or source.retained:
                self._start(prompt, Tokenization.BLOCKS, endpoint)
            elif continuation and not self._is_busy and continuation.needs_refresh(endpoint, time.monotonic()):
                self._start(prompt, Tokenization.REFRESH, endpoint)
        prompt.source = None

    async def block_hashes(self, prompt: Prompt) -> Sequence[PromptKeys]:
        """Return a prompt's keys with their full block hashes, or none if it cannot be tokenized. The caller limits
        the number of concurrent calls.
        """
        self._start(prompt, Tokenization.BLOCKS, None)
        return (await prompt.exact()).keys

    async def read_waiting(self, source: Source, prompt: Prompt | None = None) -> Reading:
        """Read the whole prompt of a waiting request, unless a background tokenization of ``prompt`` does that.

        The engines are busy, so each tokenizes only one such prompt at a time.
        """
        if not needs_tokenizer(source.body):
            await asyncio.sleep(0)  # a batch must not be hashed in one step of the event loop
            return (await self._tokenize(source, _tokenizers(source)))[0]
        empty = _measure(source, Tokens(0))
        try:
            self._observer.resolve(empty.query, bytes(TOKEN_BYTES))
        except InvalidArgument as error:  # the tokens would be of no use
            return empty._replace(fallback=Fallback(Cause.HASHES_UNKNOWN, error.problem))
        now, serving = time.monotonic(), prompt.turn.endpoint.engine if prompt and prompt.turn else None
        engine = min(
            _tokenizers(source), key=lambda e: (e.paused(now), e in self._locks, e is serving, random.random())
        )
        async with self._locks.setdefault(engine, asyncio.Lock()):
            if prompt is not None and (reading := await prompt.exact()).keys:
                return reading
            self.tokenizations[Tokenization.WAITING] += 1
            reading, _ = await self._tokenize(source, [engine])
        if prompt is not None and reading.keys:
            prompt.tokenized = reading
        return reading

    async def stop(self) -> None:
        """Cancel the background tokenizations."""
        await self._background.stop()

    @property
    def _is_busy(self) -> bool:
        return len(self._background) >= BACKGROUND_MAX or self._background_bytes >= BACKGROUND_BYTES

    def _recognize(self, source: Source, outline: Outline) -> tuple[Continuation, Reading] | None:
        body = source.body
        if body.prompt is None or (known := self._known.longest(outline)) is None:
            return None
        rewrites = time.monotonic() < self._rewrites_until.get(_model_of(known.value.keys), -math.inf)
        turn = self._turns.longest(outline, lambda each: not each.failed)
        # Templates drop reasoning, or move the system prompt, relative to the user's last message.
        found = Continuation(
            outline.size, outline.reply, known, turn, rewrites and has_user_message(body, known.boundaries)
        )
        if body.prompt.first_media is None:
            tokens = Tokens(found.tokens, complete=True)
        else:
            tokens = Tokens(max(found.tokens, body.prompt.text_bytes // BYTES_PER_TOKEN))
        reading = _measure(source, tokens, None if found.exact else found.most_tokens)
        if self._observer.hashing(reading.query) != known.value.hashing:
            return None
        return found, reading._replace(keys=found.keys(), fallback=known.value.fallback)

    def _doubt(self, source: Source, found: Continuation, reading: Reading, engines: Engines) -> Tokenization | None:
        """Return why a recognized prompt must wait for its tokens, or None."""
        if self._is_busy and (source.retained or engines.prefillers):
            return Tokenization.BUSY
        if reason := found.doubt(engines, source.body.output_tokens, source.body.truncated_to):
            return reason
        if found.exact or (found.follows_turn and not found.rewritten):
            return None
        match = self._observer.match(reading.keys, continued=True)
        if time.monotonic() >= self._other_routers_until and found.assumes_unseen_turns(match):
            return Tokenization.AMBIGUOUS  # the client may have written them itself
        return Tokenization.AMBIGUOUS if found.is_ambiguous(match, with_ranks(engines.decoders)) else None

    def _start(self, prompt: Prompt, reason: Tokenization, serving: Endpoint | None) -> None:
        """Start to tokenize a recognized prompt, unless that has been done."""
        source, known = prompt.source, prompt.known
        if source is None or known is None or prompt.tokenized or prompt.tokenizing:
            return
        # The serving engine is tokenizing the request itself, and must not be delayed.
        engines = _tokenizers(source)
        engines = [each for each in engines if serving is None or each is not serving.engine] or engines

        async def run() -> None:
            try:
                prompt.tokenized, _ = await self._tokenize(source, engines)
                if prompt.tokenized.tokens.error:
                    known.fallback = prompt.tokenized.fallback
            finally:
                known.refreshing = False
                self._background_bytes -= len(source.body.json.text)

        known.refreshing = True
        self._background_bytes += len(source.body.json.text)
        self.tokenizations[reason] += 1
        prompt.tokenizing = self._background.start(run(), "tokenization")

    async def _tokenize(self, source: Source, engines: Sequence[Endpoint]) -> tuple[Reading, KnownPrompt | None]:
        tokens = await self._tokenizer.tokenize(source.body, source.authorization, engines)
        reading = _measure(source, tokens if source.retained else tokens._replace(packed=b""))
        if tokens.error:
            detail = f"tokenizing a request to {source.body.path} failed: {tokens.error}"
            return reading._replace(fallback=Fallback(Cause.TOKENS_UNKNOWN, detail)), None
        if not tokens.packed:
            return reading, None
        try:
            reading = reading._replace(keys=self._observer.resolve(reading.query, tokens.packed))
        except InvalidArgument as error:
            reading = reading._replace(fallback=Fallback(Cause.HASHES_UNKNOWN, error.problem))
        return reading, None if source.outline is None else self._remember(source.outline, reading, tokens)

    def _remember(self, outline: Outline, reading: Reading, tokens: Tokens) -> KnownPrompt:
        now, length = time.monotonic(), len(tokens.packed) // TOKEN_BYTES
        keys = [each.prefix(length) for each in reading.keys]
        known = KnownPrompt(length, keys, self._observer.hashing(reading.query), now, reading.fallback)
        if (earlier := self._known.longest(outline)) is not None and earlier.value.hashing == known.hashing:
            if earlier.whole and earlier.value.is_rewritten_in(keys):
                self._rewrites_until[_model_of(keys)] = now + REWRITES_S
            if (fallback := earlier.value.fallback) is not None and fallback.cause is Cause.TOKENS_DIFFER:
                known.fallback = fallback
        self._known.add(outline, known, sum(len(packed) for each in keys for packed in each.keys + each.unit_keys))
        return known


def _model_of(keys: Sequence[PromptKeys]) -> str:
    return keys[0].groups[0].model if keys else ""


def _untokenized_context(body: RequestBody) -> int:
    return body.longest_bytes // DENSE_TOKEN_BYTES + body.output_tokens


def _tokenizers(source: Source) -> Sequence[Endpoint]:
    """Return the engines that may tokenize a prompt. An engine refuses to render one that exceeds its context."""
    return long_enough(_untokenized_context(source.body), source.decoders, counted=False)


def _measure(source: Source, tokens: Tokens, most_tokens: int | None = None) -> Reading:
    """Return a reading without keys. ``most_tokens`` is an upper bound of the length if that is an estimate."""
    body = source.body
    whole = tokens.complete and body.prompt is not None and not body.prompt.batch
    context = (most_tokens or tokens.length) + max(1, body.output_tokens) if whole else _untokenized_context(body)
    fitting = long_enough(context, source.decoders, counted=whole)
    return Reading(tokens, context, whole and most_tokens is None, cache_of(with_ranks(fitting), body))


def cache_of(engines: Sequence[Endpoint], body: RequestBody) -> PromptQuery:
    """Build a prefix index query for a request. The query names the model, tenant, LoRA adapter and cache salt under
    which ``engines`` store the request's KV blocks.
    """
    engine = next((each for each in engines if each.load.cache), engines[0])
    name = body.model if body.model in engine.models else body.model.rpartition(":")[2]  # SGLang's base:adapter
    served = engine.models.get(name) or next(iter(engine.models.values()), ServedModel(name))
    return PromptQuery(
        model=engine.load.cache or engine.models.get(served.parent, served).root,
        tenant_id=engine.load.tenant or None,
        lora_name=name if served.parent else None,
        lora_path=served.root if served.parent else None,
        cache_salt=body.json.string("cache_salt") or None,
        extra_key=body.json.string("extra_key") or None,
        lmcache_tags=_lmcache_tags(body.json.value("kv_transfer_params")),
    )


def _lmcache_tags(parameters: object) -> dict[str, str] | None:
    items = parameters.items() if isinstance(parameters, dict) else ()
    return {name.removeprefix(LMCACHE_TAG): str(value) for name, value in items if name.startswith(LMCACHE_TAG)} or None
