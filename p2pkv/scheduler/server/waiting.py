"""Supplies the index keys by which a waiting request's prompts are protected. See ``docs/router.md``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from p2pkv.scheduler.requests.body import BATCH_MAX
from p2pkv.scheduler.requests.tokens import needs_tokenizer
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.prompt_reader import Prompt, Reading
from p2pkv.scheduler.server.traffic import Traffic

UNREAD_BYTES_MAX: Final = 64 << 20
"""Total size of the forwarded bodies that are kept in case their requests wait. They count against no other limit, so
they cause no rejection.
"""


class WaitingPrompts:
    """Protects the prompts of one request for as long as it ``waits``, and reads those that routing has skipped.

    Create it before the request is sent, while ``prompt`` still has its body.

    Attributes:
        fallback: why a prompt could not be looked up while the request waited, or None.
    """

    def __init__(self, traffic: Traffic, prompt: Prompt, waits: Callable[[], bool]) -> None:
        assert prompt.source is not None
        body, reading = prompt.source.body, prompt.reading
        self.fallback: Fallback | None = None
        self._traffic, self._prompt, self._waits = traffic, prompt, waits
        self._keys = {0: _keys_of(reading)}  # by position in the batch
        self._first_unread = prompt.estimated or (not reading.keys and bool(reading.fallback or needs_tokenizer(body)))
        self._source = prompt.source if self._first_unread or len(body.batch) > 1 else None
        self._kept_bytes = 0
        self._is_reading = self._body_lost = False
        self._prompts = min(len(body.batch), BATCH_MAX) or 1
        self._task = None
        if self._source is not None or reading.keys:
            read = self._read if self._source is not None else None
            self._task = traffic.protections.start(self._awaited_keys, read, self._prompts)

    def on_body_dropped(self) -> None:
        """Keep a body whose prompts still need tokenizing if it fits in ``UNREAD_BYTES_MAX``, and otherwise free it."""
        if self._source is None or self._kept_bytes:
            return
        traffic, size_bytes = self._traffic, len(self._source.body.json.text)
        if traffic.unread_bytes + size_bytes <= UNREAD_BYTES_MAX:
            self._kept_bytes = size_bytes
            traffic.unread_bytes += size_bytes
            return
        self._source, self._body_lost = None, True
        if self._is_reading:  # the task refers to the body
            self.close()
            self._task = traffic.protections.start(self._awaited_keys, None, self._prompts)

    def close(self) -> None:
        """Stop renewing the protection."""
        if self._task is not None:
            self._task.cancel()
        self._task = None
        self._release_body()

    def _release_body(self) -> None:
        self._traffic.unread_bytes -= self._kept_bytes
        self._source, self._kept_bytes, self._is_reading = None, 0, False

    def _awaited_keys(self) -> list[bytes] | None:
        if not self._waits():
            self._release_body()
            return None
        if self._body_lost:
            self._body_lost = False
            self._traffic.protections.on_failure(f"over {UNREAD_BYTES_MAX >> 20} MiB of prompts await tokenization")
        return list(dict.fromkeys(keys for each in self._keys.values() for keys in each))

    async def _read(self) -> None:
        if (source := self._source) is None:
            return
        reader, self._is_reading = self._traffic.chooser.prompts, True
        try:
            if self._first_unread:
                self._add(0, await reader.read_waiting(source, self._prompt))
            for position in range(1, self._prompts):
                item = source._replace(body=source.body.batch_item(position), outline=None, retained=False)
                self._add(position, await reader.read_waiting(item))
            if len(source.body.batch) > BATCH_MAX:
                self._traffic.protections.on_failure(f"its batch has more than {BATCH_MAX} prompts")
        finally:
            self._release_body()

    def _add(self, position: int, reading: Reading) -> None:
        if reading.keys:
            self._keys[position] = _keys_of(reading)
        elif reading.fallback is not None and self.fallback is None:
            self.fallback = reading.fallback
            # An invalid request fails to tokenize too, so that is reported only once an engine has served it.
            self._traffic.protections.on_failure(
                self.fallback.printable, report=self.fallback.cause is not Cause.TOKENS_UNKNOWN
            )


def _keys_of(reading: Reading) -> list[bytes]:
    """Return the keys of each group and shard. Windows and recurrent states follow their attention blocks."""
    return [keys for each in reading.keys for keys in each.full_attention().keys if keys]
