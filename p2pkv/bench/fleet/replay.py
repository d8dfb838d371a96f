"""Sends a script's requests. Each user waits for an answer, pauses, and sends the next turn."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from typing import Final

import aiohttp
import xxhash

from p2pkv.bench.fleet import client, kv
from p2pkv.bench.fleet.client import Frontend, Response
from p2pkv.bench.fleet.records import Record
from p2pkv.bench.fleet.scenarios import Script
from p2pkv.bench.fleet.workloads import Shape, Turn
from p2pkv.bench.progress import Progress
from p2pkv.errors import P2PKVError

WARM_UP_SHARE: Final = 4
"""During a warm-up, one in this many users has a request in flight."""


class WrongOutput(P2PKVError):
    """Raised when a paced engine's output shows that it has read wrong KV."""


def require_right_output(response: Response, prompt: bytes, output_tokens: int) -> None:
    """Raise :class:`WrongOutput` if a paced engine has answered a prompt wrongly."""
    if not response.error and response.output != kv.right_output(prompt, output_tokens):
        raise WrongOutput(
            "an engine has read wrong KV", prompt_tokens=len(prompt), cached_tokens=response.cached_tokens
        )


class Replay:
    """One pass over some turns. With ``paced``, it checks every output, and raises :class:`WrongOutput`."""

    def __init__(self, frontend: Frontend, shape: Shape, *, paced: bool) -> None:
        self._frontend, self._shape, self._paced = frontend, shape, paced
        self._urls = itertools.cycle(frontend.urls)
        self._started_at = time.monotonic()
        self._progress, self._done, self._total = Progress(), 0, 0
        self.first_error = ""

    async def warm_up(self, script: Script) -> list[Record]:
        """Send a script's warm-up requests without pauses."""
        lanes = max(1, self._shape.concurrency // WARM_UP_SHARE)
        return await self._play([script.warm_up[first::lanes] for first in range(lanes)], 0.0)

    async def play(self, script: Script) -> list[Record]:
        """Send a script's turns, and return their records in the script's order."""
        return await self._play(script.users, script.pause_s)

    async def _play(self, users: Sequence[Sequence[Turn]], pause_s: float) -> list[Record]:
        self._total += sum(len(flatten(each)) for each in users)
        async with client.connect(self._frontend) as http:
            played = await asyncio.gather(*(self._user(http, *each, pause_s) for each in enumerate(users)))
        return list(itertools.chain(*played))

    async def _user(
        self, http: aiohttp.ClientSession, user: int, turns: Sequence[Turn], pause_s: float
    ) -> list[Record]:
        """Send a user's turns. After a timeout the user gives up, and the remaining turns count as failed."""
        records, tokens = list[Record](), self._shape.output_tokens
        for number, turn in enumerate(turns):
            await asyncio.sleep(turn.pause * pause_s)
            body = client.request_body(
                self._frontend, turn.prompt, tokens, stream=True, session=turn.session, is_last=turn.last
            )
            sent_at = self._now()
            response = await client.complete(http, next(self._urls), body, tokens, turn.session)
            if response.error == client.TIMED_OUT:
                return records + [self._record(user, each, sent_at, response) for each in flatten(turns[number:])]
            records.append(self._record(user, turn, sent_at, response))
            for fork in await asyncio.gather(*(self._user(http, user, each, pause_s) for each in turn.forks)):
                records += fork
            if turn.last:
                await client.end_session(http, self._frontend, turn.session)
        return records

    def _record(self, user: int, turn: Turn, sent_at: float, response: Response) -> Record:
        ttft_s, prompt_tokens, cached_tokens, output, error = response
        self.first_error = self.first_error or error
        self._done += 1
        if not self._paced:  # paced fleets run concurrently, and report each scenario instead
            self._progress.step("requests", self._done, self._total)
        else:
            require_right_output(response, turn.prompt, self._shape.output_tokens)
        digest = xxhash.xxh32_hexdigest(output.encode())
        return Record(user, sent_at, self._now(), ttft_s, prompt_tokens, cached_tokens, turn.new_tokens, digest)

    def _now(self) -> float:
        return round(time.monotonic() - self._started_at, 4)


def flatten(turns: Sequence[Turn]) -> list[Turn]:
    """Return turns with those of their sub-agents, in the order of their records."""
    return [each for turn in turns for each in (turn, *itertools.chain(*turn.forks))]


def fingerprint(script: Script) -> str:
    """Return a hash of a script's prompts."""
    digest = xxhash.xxh3_64()
    for turn in flatten(list(itertools.chain(*script.users))):
        digest.update(turn.prompt)
    return digest.hexdigest()
