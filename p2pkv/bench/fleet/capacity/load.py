"""Keeps a number of sessions open on one fleet. The sessions continue from one point to the next."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import aiohttp
import numpy as np
from msgspec.structs import replace

from p2pkv.bench.fleet import client
from p2pkv.bench.fleet.capacity.regimes import Timing
from p2pkv.bench.fleet.capacity.users import OUTPUT_TOKENS_MIN, Population, Turn, User
from p2pkv.bench.fleet.client import Frontend, Response
from p2pkv.bench.fleet.layouts import BLOCK_TOKENS_MIN
from p2pkv.bench.fleet.points import Follows, Request
from p2pkv.bench.fleet.replay import require_right_output
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.progress import Progress
from p2pkv.errors import Unavailable

PACED_WAVES: Final = 2
"""The last waves of a warm-up take GPU time. Otherwise, caches and routers would believe that prefill is free."""
SLOW_WAVE_S: Final = 60.0
CHECKS: Final = 10
"""How often a window checks whether it should end."""
HOPELESS_REQUESTS_MIN: Final = 50
HOPELESS_WINDOW_SHARE: Final = 0.25
"""The part of its window after which a hopeless point may end."""
PAST_PROMPTS_MAX: Final = 512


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
        self._system_prompt = client.random_prompt(content, population.system_tokens)
        self._urls = itertools.cycle(frontend.urls)
        self._users: list[User] = []
        self._requests: list[Request] = []
        self._first_error = ""
        self._past_prompts = deque[bytes](maxlen=PAST_PROMPTS_MAX)

    @property
    def open_tokens(self) -> int:
        """The size of all users' sessions."""
        return sum(self._population.size_of(len(user.history.tokens)) for user in self._users)

    @property
    def open_sessions(self) -> list[bytes]:
        """The tokens that the next prompt of each open session can hit."""
        return [user.history.tokens for user in self._users if not user.history.last]

    @property
    def past_prompts(self) -> list[bytes]:
        """The latest histories that sessions have ended with, edited or compacted."""
        return list(self._past_prompts)

    async def resize(self, sessions: int, cache_tokens: int) -> None:
        """Add or remove users. The first call also sends ended sessions, until ``cache_tokens`` are full.

        Raises:
            Unavailable: a request failed.
        """
        content = next(self._contents)
        filling = 0 if self._users else math.ceil(cache_tokens / self._population.session_tokens)
        numbers = range(len(self._users), max(sessions, filling))
        drawn = {number: self._population.user(number, content, self._system_prompt) for number in numbers}
        joining = [user for number, user in drawn.items() if number < sessions]
        ended = [user.history._replace(last=True) for number, user in drawn.items() if number >= sessions]
        by_recency = sorted(joining, key=lambda user: user.idle_s, reverse=True)
        async with client.connect(self._frontend) as http:
            for user in self._users[sessions:]:
                await self._end_session(http, user.history)
            await self._warm_up(http, [*ended, *(user.history for user in by_recency)])
        self._users = [*self._users[:sessions], *joining]

    async def _warm_up(self, http: aiohttp.ClientSession, histories: Sequence[Turn]) -> None:
        # Requests go in waves, because a router spreads only those that are in flight together.
        width = self._sizing.gpus
        progress = Progress()
        for first in range(0, len(histories), width):
            wave = histories[first : first + width]
            takes_gpu_time = not self._paced or len(histories) - first <= PACED_WAVES * width
            least_s = sum(len(turn.prompt) for turn in wave) / self._warm_tokens_per_s
            notice = asyncio.get_running_loop().call_later(least_s + SLOW_WAVE_S, self._report_slow_wave, progress)
            try:
                await asyncio.gather(
                    asyncio.sleep(least_s), *(self._cache(http, turn, takes_gpu_time) for turn in wave)
                )
            finally:
                notice.cancel()
            progress.step("warming up", first + len(wave), len(histories))

    def _report_slow_wave(self, progress: Progress) -> None:
        timeout_s = self._frontend.timeout_s
        progress.say(f"warning: the warm-up has had no answer for {SLOW_WAVE_S:g} s; it fails after {timeout_s:g} s")

    async def _cache(self, http: aiohttp.ClientSession, history: Turn, takes_gpu_time: bool) -> None:
        """Send a history as two turns, because some caches treat a prompt differently once it has been continued."""
        earlier = history.prompt[:-BLOCK_TOKENS_MIN] or history.prompt
        # The answer is sent as a part of the prompt, which is much faster than generating it.
        latest = history.tokens[:-1] if self._paced else history.prompt
        # A real model's first token may have no text.
        answer = bytes(1 if self._paced else OUTPUT_TOKENS_MIN)
        for prompt in (earlier, latest):
            short = history._replace(prompt=prompt, answer=answer, last=history.last and prompt is latest)
            response = await self._send(http, short, takes_gpu_time=takes_gpu_time)
            if response.error:
                raise Unavailable("a request of the warm-up failed", reason=response.error)
        if history.last:
            await self._end_session(http, history)

    async def play(self, signals: Signals, timing: Timing, *, ends_if_hopeless: bool = False) -> Window:
        """Let the users work, and return the requests of a window that starts once the fleet has settled.

        Requests that are in flight at its end get a limited time to finish, and then count as failed.

        Raises:
            WrongOutput: a paced engine has read wrong KV.
        """
        self._requests = []
        self._first_error = ""
        stop = asyncio.Event()
        async with client.connect(self._frontend) as http:
            if timing.is_scheduled:
                jobs = [self._follow_schedule(http, user, timing) for user in self._users]
            else:
                jobs = [self._work(http, user, stop) for user in self._users]
            working = list(map(asyncio.create_task, jobs))
            try:
                await _run_for(working, timing.settle_s)
                started_at = time.monotonic()
                signals.started.set()
                await self._run_window(working, timing, ends_if_hopeless, signals)
                window_s = time.monotonic() - started_at
                stop.set()
                signals.ended.set()
                await _run_for(working, timing.drain_s)
            finally:
                signals.started.set()
                signals.ended.set()
                for task in working:
                    task.cancel()
                await asyncio.gather(*working, return_exceptions=True)
        requests = [
            replace(request, sent_at=round(request.sent_at - started_at, 4))
            for request in self._requests
            if timing.is_scheduled or request.sent_at + request.wait_s + (request.decode_s or 0.0) >= started_at
        ]
        return Window(window_s, requests, self._first_error)

    async def _run_window(
        self, working: Sequence[asyncio.Task[None]], timing: Timing, ends_if_hopeless: bool, signals: Signals
    ) -> None:
        started_at = time.monotonic()
        ends_at = started_at + timing.window_s
        while time.monotonic() < ends_at:
            await _run_for(working, min(timing.window_s / CHECKS, ends_at - time.monotonic()))
            if signals.changing.is_set():
                ends_at = max(ends_at, time.monotonic() + timing.recovery_s)
            may_end = ends_if_hopeless and time.monotonic() - started_at >= HOPELESS_WINDOW_SHARE * timing.window_s
            if may_end and self._is_hopeless(started_at):
                return

    def _is_hopeless(self, started_at: float) -> bool:
        """Return whether most requests were late, so that the point is far beyond the capacity."""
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
            await self._take_turn(http, user, turn, self._requests)

    async def _follow_schedule(self, http: aiohttp.ClientSession, user: User, timing: Timing) -> None:
        """Send each turn when it is due on a fleet that keeps up, or else right after the previous answer. The window
        then has the same turns for every system and CPU speed.
        """
        began_at = time.monotonic()
        length_s = timing.settle_s + timing.window_s
        due_s = user.due_s
        while due_s < length_s:
            await asyncio.sleep(began_at + due_s - time.monotonic())
            turn = next(user.turns)
            is_counted = due_s >= timing.settle_s
            due_s += turn.cycle_s
            user.due_s = max(0.0, due_s - length_s)
            await self._take_turn(http, user, turn, self._requests if is_counted else [])
        user.due_s = due_s - length_s
        await asyncio.sleep(began_at + length_s - time.monotonic())

    async def _take_turn(self, http: aiohttp.ClientSession, user: User, turn: Turn, results: list[Request]) -> None:
        sent_at = time.monotonic()
        response = Response(error="the request did not finish")
        try:
            response = await self._send(http, turn)
        finally:
            request = self._result(user.history, turn, sent_at, response)
            results.append(request)
            self._first_error = self._first_error or response.error
        if not response.error:
            if request.follows is Follows.EDITS:
                self._past_prompts.append(user.history.tokens)
            user.history = turn
        if turn.last:
            await self._end_session(http, turn)

    def _result(self, previous: Turn, turn: Turn, sent_at: float, response: Response) -> Request:
        # No engine computes the KV of an answer's last token. A real model gives other answers than the prompts have.
        computed = previous.tokens[:-1] if self._paced else previous.prompt
        reusable_tokens = _common_length(computed, turn.prompt[:-1])
        old_tokens = min(reusable_tokens, len(previous.prompt))
        if previous.session != turn.session:
            follows = Follows.STARTS_SESSION
        elif reusable_tokens < len(computed):
            follows = Follows.EDITS
        else:
            follows = Follows.APPENDS
        elapsed_s = time.monotonic() - sent_at
        return Request(
            sent_at=sent_at,
            wait_s=response.ttft_s or elapsed_s,
            decode_s=None if response.ttft_s is None else elapsed_s - response.ttft_s,
            prompt_tokens=len(turn.prompt),
            cached_tokens=response.cached_tokens,
            old_tokens=old_tokens,
            output_tokens=len(turn.answer),
            answer_tokens=reusable_tokens - old_tokens,
            follows=follows,
            is_refused=response.is_refused,
        )

    async def _end_session(self, http: aiohttp.ClientSession, last_turn: Turn) -> None:
        self._past_prompts.append(last_turn.tokens)
        await client.end_session(http, self._frontend, last_turn.session)

    async def _send(self, http: aiohttp.ClientSession, turn: Turn, *, takes_gpu_time: bool = True) -> Response:
        output_tokens = len(turn.answer)
        body = client.request_body(
            self._frontend,
            turn.prompt,
            output_tokens,
            stream=True,
            paced=takes_gpu_time,
            session=turn.session,
            is_last=turn.last,
        )
        response = await client.complete(http, next(self._urls), body, output_tokens, turn.session)
        if self._paced:
            require_right_output(response, turn.prompt, output_tokens)
        return response


def _common_length(first: bytes, second: bytes) -> int:
    length = min(len(first), len(second))
    differences = np.flatnonzero(np.frombuffer(first, np.uint8)[:length] != np.frombuffer(second, np.uint8)[:length])
    return int(differences[0]) if len(differences) else length


async def _run_for(tasks: Sequence[asyncio.Task[None]], seconds: float) -> None:
    """Wait until the time is over or all tasks have ended. Raise a task's error at once."""
    ended, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
    for task in ended:
        task.result()
