"""Keeps a number of sessions open on one fleet. The sessions continue from one point to the next."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import threading
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import aiohttp
from msgspec.structs import replace

from p2pkv.bench.fleet.capacity.users import OUTPUT_TOKENS_MIN, Population, Turn, User
from p2pkv.bench.fleet.points import BLOCK_TOKENS, Request
from p2pkv.bench.fleet.replay import require_right_output
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.paced import client
from p2pkv.bench.paced.client import Frontend, Response
from p2pkv.errors import Unavailable

PACED_WAVES: Final = 2
"""The last waves of a warm-up take GPU time. Otherwise, caches and routers would believe that prefill is free."""
CHECKS: Final = 10
"""How often a window checks whether it should end."""
HOPELESS_REQUESTS_MIN: Final = 50


class Window(NamedTuple):
    """The measured part of a point."""

    seconds: float
    requests: list[Request]
    first_error: str


class Signals:
    """Lets another thread measure and change a fleet during a window.

    Attributes:
        started: set when the window starts, or when the point fails. ``ended`` is set likewise.
        changing: set by that thread. The window lasts until it is cleared and the fleet has settled again.
    """

    def __init__(self) -> None:
        self.started = threading.Event()
        self.ended = threading.Event()
        self.changing = threading.Event()


class Load:
    """The users of one fleet.

    Args:
        content: makes the prompts differ from those that the fleet has seen.
        paced: whether the engines are paced. If so, every output is checked.
        warm_tokens_per_s: the limit on a warm-up's speed.
    """

    def __init__(
        self,
        frontend: Frontend,
        population: Population,
        sizing: Sizing,
        content: str,
        *,
        paced: bool,
        warm_tokens_per_s: float = math.inf,
    ) -> None:
        self._frontend = frontend
        self._population = population
        self._sizing = sizing
        self._paced = paced
        self._warm_tokens_per_s = warm_tokens_per_s
        self._contents = (f"{content}.{count}" for count in itertools.count())
        self._urls = itertools.cycle(frontend.urls)
        self._users: list[User] = []
        self._requests: list[Request] = []
        self._first_error = ""

    @property
    def open_tokens(self) -> int:
        """The size of all users' sessions."""
        return sum(len(user.history.prompt) for user in self._users)

    async def resize(self, sessions: int, cache_tokens: int) -> None:
        """Add or remove users. The first call also sends ended sessions, until ``cache_tokens`` are full.

        Raises:
            Unavailable: a request failed.
        """
        content = next(self._contents)
        joining = [self._population.user(number, content) for number in range(len(self._users), sessions)]
        filling = 0 if self._users else math.ceil(cache_tokens / self._population.session_tokens)
        ended = [self._population.user(n, content).history._replace(last=True) for n in range(sessions, filling)]
        by_recency = sorted(joining, key=lambda user: user.idle_s, reverse=True)
        async with client.connect(self._frontend) as http:
            for user in self._users[sessions:]:
                await client.end_session(http, self._frontend, user.history.session)
            await self._warm_up(http, [*ended, *(user.history for user in by_recency)])
        self._users = [*self._users[:sessions], *joining]

    async def _warm_up(self, http: aiohttp.ClientSession, histories: Sequence[Turn]) -> None:
        # Requests go in waves, because a router spreads only those that are in flight together.
        width = self._sizing.gpus
        for first in range(0, len(histories), width):
            wave = histories[first : first + width]
            takes_gpu_time = not self._paced or len(histories) - first <= PACED_WAVES * width
            least_s = sum(len(turn.prompt) for turn in wave) / self._warm_tokens_per_s
            await asyncio.gather(asyncio.sleep(least_s), *(self._cache(http, turn, takes_gpu_time) for turn in wave))

    async def _cache(self, http: aiohttp.ClientSession, history: Turn, takes_gpu_time: bool) -> None:
        """Send a history as two turns, because some caches treat a prompt differently once it has been continued."""
        earlier = history._replace(prompt=history.prompt[:-BLOCK_TOKENS] or history.prompt, last=False)
        for turn in (earlier, history):
            # A real model's first token may have no text.
            short = turn._replace(output_tokens=1 if self._paced else OUTPUT_TOKENS_MIN)
            response = await self._send(http, short, takes_gpu_time=takes_gpu_time)
            if response.error:
                raise Unavailable("a request of the warm-up failed", reason=response.error)
        if history.last:
            await client.end_session(http, self._frontend, history.session)

    async def play(self, signals: Signals, settle_s: float, *, ends_if_hopeless: bool = False) -> Window:
        """Let the users work, and return the requests of a window that starts after ``settle_s``.

        Requests that are in flight at its end get a limited time to finish, and then count as failed.

        Raises:
            WrongOutput: a paced engine has read wrong KV.
        """
        self._requests = []
        self._first_error = ""
        stop = asyncio.Event()
        async with client.connect(self._frontend) as http:
            working = [asyncio.create_task(self._work(http, user, stop)) for user in self._users]
            try:
                await _run_for(working, settle_s)
                started_at = time.monotonic()
                signals.started.set()
                await self._run_window(working, started_at, ends_if_hopeless, signals)
                window_s = time.monotonic() - started_at
                stop.set()
                signals.ended.set()
                await _run_for(working, self._sizing.drain_s)
            finally:
                signals.started.set()
                signals.ended.set()
                for task in working:
                    task.cancel()
                await asyncio.gather(*working, return_exceptions=True)
        requests = [
            replace(request, sent_at=round(request.sent_at - started_at, 4))
            for request in self._requests
            if request.sent_at + request.wait_s + (request.decode_s or 0.0) >= started_at
        ]
        return Window(window_s, requests, self._first_error)

    async def _run_window(
        self, working: Sequence[asyncio.Task[None]], started_at: float, ends_if_hopeless: bool, signals: Signals
    ) -> None:
        ends_at = started_at + self._sizing.window_s
        while time.monotonic() < ends_at:
            await _run_for(working, min(self._sizing.window_s / CHECKS, ends_at - time.monotonic()))
            if signals.changing.is_set():
                ends_at = max(ends_at, time.monotonic() + self._sizing.settle_s)
            is_half_over = time.monotonic() - started_at >= self._sizing.window_s / 2
            if ends_if_hopeless and is_half_over and self._is_hopeless(started_at):
                return

    def _is_hopeless(self, started_at: float) -> bool:
        """Return whether so many requests were late that an equal time without any would not meet the objective."""
        counted = [request for request in self._requests if request.sent_at >= started_at]
        late = sum(request.decode_s is None or request.wait_s > self._sizing.ttft_s for request in counted)
        return len(counted) >= HOPELESS_REQUESTS_MIN and late > len(counted) / 2

    async def _work(self, http: aiohttp.ClientSession, user: User, stop: asyncio.Event) -> None:
        while True:
            due_at = time.monotonic() + user.due_s
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), user.due_s)
            if stop.is_set():
                user.due_s = max(0.0, due_at - time.monotonic())
                return
            turn = next(user.turns)
            user.due_s = turn.pause_s
            sent_at = time.monotonic()
            response = Response(error="the request did not finish")
            try:
                response = await self._send(http, turn)
            finally:
                self._record(user, turn, sent_at, response)
            if turn.last:
                await client.end_session(http, self._frontend, turn.session)

    def _record(self, user: User, turn: Turn, sent_at: float, response: Response) -> None:
        elapsed_s = time.monotonic() - sent_at
        request = Request(
            sent_at=sent_at,
            wait_s=response.ttft_s or elapsed_s,
            decode_s=None if response.ttft_s is None else elapsed_s - response.ttft_s,
            prompt_tokens=len(turn.prompt),
            cached_tokens=response.cached_tokens,
            old_tokens=len(user.history.prompt) if user.history.session == turn.session else 0,
            output_tokens=turn.output_tokens,
        )
        self._requests.append(request)
        self._first_error = self._first_error or response.error
        if not response.error:
            user.history = turn

    async def _send(self, http: aiohttp.ClientSession, turn: Turn, *, takes_gpu_time: bool = True) -> Response:
        body = client.request_body(
            self._frontend,
            turn.prompt,
            turn.output_tokens,
            stream=True,
            paced=takes_gpu_time,
            session=turn.session,
            is_last=turn.last,
        )
        response = await client.complete(http, next(self._urls), body, turn.output_tokens, turn.session)
        if self._paced:
            require_right_output(response, turn.prompt, turn.output_tokens)
        return response


async def _run_for(tasks: Sequence[asyncio.Task[None]], seconds: float) -> None:
    """Wait until the time is over or all tasks have ended. Raise a task's error at once."""
    ended, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
    for task in ended:
        task.result()
