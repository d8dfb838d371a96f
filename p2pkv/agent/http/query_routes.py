"""Resolves an HTTP prompt query to the prompt's index keys.

Small queries run on the event loop. Large ones run in threads, and are skipped if the client has disconnected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

import msgspec
from fastapi import Request

from p2pkv.agent.http.bodies import DecodedBody, read
from p2pkv.errors import InvalidArgument
from p2pkv.index.vllm_hashes import TOKEN_BYTES, pack_tokens
from p2pkv.query.prompts import KnownLayouts, PromptKeys, adapter_paths, resolve_hashes, resolve_tokens, select
from p2pkv.query.scoring import IndexedCell
from p2pkv.query.tokenizers import Tokenizers
from p2pkv.query.types import PromptQuery, ScoreCompletions
from p2pkv.types import Layout
from p2pkv.web.thread_pool import ThreadPool, threads_for_hashing

SHORT_BYTES: Final = 40 << 10
"""Maximum size of a query that is processed directly on the event loop. Such a query takes 0.2 ms, which is little more
than the cost of dispatching it to a thread.
"""

_Body = TypeVar("_Body", bound=msgspec.Struct)
_Query = TypeVar("_Query", bound=PromptQuery)
_T = TypeVar("_T")


class ParsedQuery(NamedTuple, Generic[_Query]):
    """A decoded HTTP prompt query, together with the block index keys of the prompt in each cache that matches the
    query.
    """

    body: _Query
    tokens: int | None
    """Length of the prompt in tokens, or None if only its hashes were given."""
    prompts: list[PromptKeys]
    notes: list[str]


class QueryReader:
    """Decodes HTTP query bodies, and computes the block index keys of their prompts.

    Args:
        adapters: the known LoRA adapters, as ``name=path`` strings.
    """

    def __init__(self, cell: IndexedCell, tokenizers: Tokenizers, adapters: Iterable[str]) -> None:
        self._index = cell.index
        self._layouts = KnownLayouts(cell.store, cell.network)
        self._tokenizers = tokenizers
        self._paths = adapter_paths(adapters)
        self._workers = ThreadPool(threads_for_hashing())

    async def read(self, request: Request, kind: type[_Body]) -> DecodedBody[_Body]:
        """Read and decode a request's body.

        Raises:
            HttpError: the body does not match its schema.
        """
        data = await request.body()
        return await self._run(len(data), lambda: read(data, kind), request)

    async def resolve(self, request: Request, kind: type[_Query], stored: Sequence[Layout] = ()) -> ParsedQuery[_Query]:
        """Decode an HTTP prompt query, and compute the prompt's block index keys in every cache that the query selects.

        ``stored`` has the layouts of further caches to consider, which no node may have open.

        Raises:
            HttpError: the body does not match its schema.
            InvalidArgument: the keys cannot be computed for any selected cache, or the body does not have exactly one
                of ``token_ids`` and ``hashes``.
        """
        decoded = await self.read(request, kind)
        size = len(await request.body())
        if isinstance(decoded.body, ScoreCompletions):
            ids = await self._tokenizers.encode(decoded.body.model, decoded.body.prompt, request.is_disconnected)
            size = len(ids) * TOKEN_BYTES
            decoded = decoded._replace(tokens=await self._run(size, lambda: pack_tokens(ids), request))
        layouts = self._layouts.current()

        def find_keys() -> ParsedQuery[_Query]:
            body, tokens, notes = decoded
            hashes: list[str | int] | None = getattr(body, "hashes", None)
            caches, more = select(layouts, body)
            if stored:  # selected separately, because a stored model's name would hide an engine's alias
                others, more_with_stored = select([*layouts, stored], body)
                caches, more = list(dict.fromkeys([*caches, *others])), more and more_with_stored
            if tokens is not None and hashes is None:
                found = resolve_tokens(caches, tokens, body, paths=self._paths)
                return ParsedQuery(body, len(tokens) // TOKEN_BYTES, found.prompts, notes + more + found.notes)
            if hashes is not None and tokens is None:
                found = resolve_hashes(caches, hashes, body, self._index)
                return ParsedQuery(body, None, found.prompts, notes + more + found.notes)
            raise InvalidArgument("specify exactly one of token_ids and hashes")

        return await self._run(size, find_keys, request)

    async def _run(self, size: int, work: Callable[[], _T], request: Request) -> _T:
        return work() if size <= SHORT_BYTES else await self._workers.run(work, request.is_disconnected)
