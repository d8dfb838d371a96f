"""Remembers which prompt prefixes this router has sent to which engines. This module performs no I/O.

The router uses this history instead of the prefix index when it does not know a prompt's tokens, an engine's block
hashes, or an engine's agent. The history is approximate, because it does not reflect evictions or requests from other
routers.

Prefixes are identified by hashing the raw request bytes, so a lookup needs no tokenizer. A prompt is hashed at eight
evenly spaced lengths between each power of two and the next. The length of a match is therefore underestimated by at
most one ninth.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final, NamedTuple

import xxhash

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.requests.body import CONTEXT_FIELDS, RequestBody
from p2pkv.scheduler.requests.outline import stable_field

KEYS_MAX: Final = 200_000
GENERATION_S: Final = 600.0
"""Interval in seconds at which the router's history of routed prompt prefixes is rotated. The history has two
generations of entries, and a rotation drops the older generation. A rotation also happens when the newer generation
reaches ``KEYS_MAX`` entries.
"""
ENGINES_PER_KEY: Final = 8
_LENGTHS: Final = tuple(steps << shift for shift in range(6, 30) for steps in range(8, 16))
_IDENTITY_FIELDS: Final = (
    "model", "cache_salt", "extra_key", "lora_path", "reasoning_effort", "chat_template", "chat_template_kwargs",
)  # fmt: skip
"""Request fields that affect the KV cache: requests that differ in any of them share no prefix."""


class PrefixKeys(NamedTuple):
    """The hashes of a prompt's prefixes, shortest prefix first, and the prompt's size in bytes."""

    keys: Sequence[int] = ()
    size_bytes: int = 0


def prefix_keys(body: RequestBody) -> PrefixKeys:
    """Return the hashes of a request's prompt at increasing prefix lengths. Fields that a chat template places before
    the messages, such as tools, are hashed as the start of the prompt.
    """
    if body.prompt is None:
        return PrefixKeys()
    state = xxhash.xxh3_64(body.path.encode())
    for name in _IDENTITY_FIELDS:
        state.update(body.json.raw(name))
        state.update(b"\0")
    parts = [memoryview(stable_field(body, name)) for name in CONTEXT_FIELDS]
    parts.append(memoryview(body.json.text)[slice(*body.prompt.span)])
    keys: list[int] = []
    for part, end in zip(parts, itertools.accumulate(map(len, parts)), strict=True):
        begin = hashed = end - len(part)
        while len(keys) < len(_LENGTHS) and (length := _LENGTHS[len(keys)]) <= end:
            state.update(part[hashed - begin : length - begin])
            keys.append(state.intdigest())
            hashed = length
        state.update(part[hashed - begin :])
    return PrefixKeys(keys, sum(map(len, parts)))


class PrefixHistory:
    """Maps the hashes of prompt prefixes to the engines that recently received those prefixes from this router. Not
    thread-safe.
    """

    def __init__(self) -> None:
        self._new: dict[int, tuple[Endpoint, ...]] = {}
        self._old: dict[int, tuple[Endpoint, ...]] = {}
        self._rotated_at = 0.0

    def __bool__(self) -> bool:
        return bool(self._new or self._old)

    def shares(self, prompt: PrefixKeys, now: float) -> dict[Endpoint, float]:
        """Return, for each engine, the fraction of a prompt's bytes that matches a prefix that was recently sent to the
        engine.
        """
        self._rotate(now)
        shares: dict[Endpoint, float] = {}
        for key, length in zip(prompt.keys, _LENGTHS, strict=False):
            shares.update(dict.fromkeys(self._engines(key), length / prompt.size_bytes))
        return shares

    def add(self, prompt: PrefixKeys, engine: Endpoint, now: float) -> list[int]:
        """Record that a prompt is sent to an engine. Return the prefix hashes that were not yet recorded for that
        engine.
        """
        self._rotate(now)
        added, alone = [], (engine,)
        for key in prompt.keys:
            engines = self._engines(key)
            if engine not in engines:
                added.append(key)
                engines = engines[1 - ENGINES_PER_KEY :] + alone
            self._new[key] = engines
        return added

    def remove(self, keys: Sequence[int], engine: Endpoint) -> None:
        """Remove the prefix hashes that :meth:`add` recorded for an engine, after the engine has failed to serve the
        request.
        """
        for table, key in itertools.product((self._new, self._old), keys):
            if remaining := tuple(each for each in table.pop(key, ()) if each is not engine):
                table[key] = remaining

    def _engines(self, key: int) -> tuple[Endpoint, ...]:
        return self._new.get(key) or self._old.get(key, ())

    def _rotate(self, now: float) -> None:
        age_s = now - self._rotated_at
        if age_s >= GENERATION_S or len(self._new) >= KEYS_MAX:
            self._new, self._old, self._rotated_at = {}, self._new if age_s < 2 * GENERATION_S else {}, now
