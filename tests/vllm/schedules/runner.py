"""Runs the hash model for the requests of a step, with the bookkeeping of vLLM's model runner."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tests.vllm.schedules.model import DRAFTER_SPAN, SPANS, Context, Version, embed, encode
from tests.vllm.schedules.oracle import Oracle, Query
from tests.vllm.schedules.other_connector import Load
from tests.vllm.schedules.pages import GARBAGE, Pages
from tests.vllm.schedules.texts import IMAGE_TOKENS

NULL_PAGE: Final = 0


class Chunk(NamedTuple):
    """One request's part of a step, as it was when vLLM scheduled the step."""

    query: Query
    adapter: Any
    """vLLM's ``LoRARequest``, or None."""
    admitted: bool
    """Whether the request is new or resumed, so that ``new_pages`` is its whole block table."""
    new_pages: tuple[list[int], ...]
    tokens: list[int]
    """The tokens that the scheduler knows. With asynchronous scheduling, the worker may know more."""
    start: int
    count: int
    drafts: int
    checkpoints: dict[int, tuple[int, int]]
    """By group: the number of the chunk's tokens after which to copy the state, and the page for that copy."""


@dataclass
class _Running:
    tables: list[list[int]]
    tokens: list[int] = field(default_factory=list)
    state_at: int = 0
    """A position in the block that holds the recurrent state."""


class Runner:
    """The model of one replica, with its KV cache and its encoder cache."""

    def __init__(self, replica: int, kinds: tuple[str, ...], pages: Pages, oracle: Oracle) -> None:
        self._replica, self._kinds, self._pages, self._oracle = replica, kinds, pages, oracle
        self._running: dict[str, _Running] = {}
        self.encoder_outputs: dict[str, int] = {}

    def encode(self, weights: int, identifier: str) -> None:
        """Run the encoder, and cache its output."""
        self.encoder_outputs[identifier] = encode(weights, identifier, self._replica)

    def forward(self, chunk: Chunk, version: Version) -> list[int]:
        """Compute a chunk from the contents of the caches, and return the sampled tokens."""
        running, start = self._update(chunk)
        query, tokens, end = chunk.query, running.tokens, start + chunk.count - chunk.drafts
        context = Context(self._kinds, [self._read(query, version, running, n, start) for n in range(len(self._kinds))])
        images = [each for each in query.images if start - IMAGE_TOKENS < each.offset < end]
        inputs = embed(tokens[:end], {each: self.encoder_outputs[each.identifier] for each in images})
        sampled = [context.advance(version, each) for each in inputs[start:]][-1:]
        if end < len(tokens):
            sampled.clear()
        else:
            for _ in range(sampled[0] % (chunk.drafts + 1)):  # the accepted drafts
                sampled.append(context.advance(version, sampled[-1]))
            tokens += sampled
            end = len(tokens) - 1
        truth = self._oracle.truth(query, version, tokens[:end])
        if context.values[0][-1] != truth[0][end - 1]:
            query.wrong_under = version.weights
        running.state_at = start + chunk.count - 1
        for group, values in enumerate(context.values):
            kind = self._kinds[group]
            if kind == "ring":  # scratch space, which no hit may depend on
                self._pages.zero(running.tables[group])
                continue
            write = self._write_state if kind == "state" else self._write_attention
            write(group, running, start, values[start - end :], truth[group][start:end])
            if kind == "drafter":
                self._pages.zero([NULL_PAGE])  # which stands in for the blocks before a chunk's tail
            if kind == "drafter" and sampled:
                window = range(max(0, end - DRAFTER_SPAN), end)
                self._oracle.read(query, version, tokens[:end], self._pages, group, running.tables[group], window)
        for group, (offset, page) in chunk.checkpoints.items():
            position = start + offset - 1
            value = context.values[group][position - end]
            self._pages.write(group, [page], 0, [value], self._oracle.stamp(faulty=value != truth[group][position]))
        return sampled

    def write_other_load(self, load: Load, query: Query, weights: int) -> None:
        """Write the valid blocks of the other connector's load, and garbage in place of the others."""
        truth = self._oracle.truth(query, Version(0, 0), load.tokens)
        for group, table in enumerate(load.tables):
            if self._kinds[group] == "ring":
                continue
            size = self._pages.block_tokens[group]
            for at in range(load.start, load.end, size):
                if table[at // size]:
                    failed = at >= load.valid_end
                    values = [GARBAGE] * size if failed else truth[group][at : at + size]
                    first = size - 1 if self._kinds[group] == "state" else 0
                    stamp = self._oracle.stamp(faulty=failed or weights != 0)
                    self._pages.write(group, table, at + first, values[first:], stamp)

    def _update(self, chunk: Chunk) -> tuple[_Running, int]:
        """Apply the scheduler's changes to a request. Return it, and the position of the chunk's first token."""
        if chunk.admitted:
            self._running[chunk.query.name] = _Running([[] for _ in self._kinds], state_at=chunk.start - 1)
        running = self._running[chunk.query.name]
        for table, new in zip(running.tables, chunk.new_pages, strict=False):
            table += new
        if chunk.start >= len(chunk.tokens):  # the scheduler has not seen the last step's tokens and rejections
            return running, len(running.tokens) - 1
        running.tokens = chunk.tokens
        return running, chunk.start

    def _read(self, query: Query, version: Version, running: _Running, group: int, start: int) -> list[int]:
        table, at = running.tables[group], range(max(0, start - SPANS[self._kinds[group]]), start)
        if self._kinds[group] == "state" and start:  # after rejected drafts, the state lies in a later block
            table = [table[running.state_at // self._pages.block_tokens[group]]] * len(table)
        return self._oracle.read(query, version, running.tokens[:start], self._pages, group, table, at)

    def _write_attention(self, group: int, running: _Running, start: int, values: list[int], truth: list[int]) -> None:
        # A wrong value makes all later ones wrong, so the correct ones come first.
        right = sum(value == expected for value, expected in zip(values, truth, strict=True))
        rejected = [GARBAGE] * (running.state_at + 1 - start - len(values))
        table = running.tables[group]
        self._pages.write(group, table, start, values[:right], self._oracle.stamp(faulty=False))
        if wrong := values[right:] + rejected:
            self._pages.write(group, table, start + right, wrong, self._oracle.stamp(faulty=True))

    def _write_state(self, group: int, running: _Running, start: int, values: list[int], truth: list[int]) -> None:
        size, table, last = self._pages.block_tokens[group], running.tables[group], start + len(values) - 1
        written = {running.state_at: last}
        boundary = (last + 1) // size * size - 1
        decodes = len(running.tokens) > last + 1
        if decodes and start <= boundary < running.state_at // size * size and table[boundary // size]:
            written[boundary] = boundary  # drafts have crossed the end of a block
        for place, position in written.items():
            # A page that vLLM hits must hold the state at the end of its block.
            final = position == place // size * size + size - 1
            value = values[position - start]
            stamp = self._oracle.stamp(faulty=not final or value != truth[position - start])
            self._pages.write(group, table, place, [value], stamp)
