"""Seeded mixes of request classes. Each user sends the same requests with and without a router."""

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import pytest

from p2pkv_benchmarks.sim import virtual_time
from tests.unit.scheduler.server.simulated_clients import Call, Deployment, Prompt, SimulatedCell

AMPLE_TOKENS = 10**9
START_S = 8.0
PROMPTS_PER_USER = 100_000


class User:
    """A client that waits for each answer, and then pauses. Its methods return the calls of one class."""

    def __init__(self, number, seed, model):
        self.rng = random.Random(f"{seed}/{number}")
        self._number = number
        self._model = model
        self._tokens = itertools.count(number * PROMPTS_PER_USER)
        self._history = self._new_prompt(8_000, 16_000)

    def _new_prompt(self, least_tokens, most_tokens):
        return Prompt(next(self._tokens), self.rng.randint(least_tokens, most_tokens))

    def _call(self, prompts, answer_tokens, **more):
        return Call(self._number, tuple(prompts), answer_tokens, self._model, **more)

    def cached(self):
        self._history = self._history._replace(length=self._history.length + self.rng.randint(20, 200))
        return self._call([self._history], self.rng.randint(30, 120))

    def new(self):
        return self._call([self._new_prompt(8_000, 16_000)], 20)

    def long_prompt(self):
        return self._call([self._new_prompt(30_000, 40_000)], 20)

    def short(self):
        return self._call([self._new_prompt(300, 1_000)], 20)

    def long_answer(self):
        return self._call([self._new_prompt(1_000, 2_000)], self.rng.randint(300, 1_500))

    def slow(self):
        return self._call([self._new_prompt(7_000, 8_000)], 400)

    def samples(self):
        return self._call([self._new_prompt(2_000, 4_000)], 100, samples=16)

    def batch(self):
        return self._call([self._new_prompt(500, 1_500) for _ in range(12)], 30, streams=False)

    def small_batch(self):
        return self._call([self._new_prompt(10, 30) for _ in range(32)], 1, streams=False)

    def retries(self):
        return self._call([self._new_prompt(8_000, 16_000)], 20, timeout_s=20.0)


class Users(NamedTuple):
    """``count`` users who send the calls of one class."""

    next_call: Callable[[User], Call]
    count: int
    pause_s: float
    model: str = "m"

    @property
    def name(self):
        return f"{self.model}/{self.next_call.__name__}"


class Mix(NamedTuple):
    deployments: list[Deployment]
    users: list[Users]
    cache_tokens: int = AMPLE_TOKENS
    seconds: float = 120.0


class Result(NamedTuple):
    """The outcomes and the waits of each class's requests, including the unfinished ones."""

    outcomes: Mapping[str, list]
    waits_s: Mapping[str, list[float]]
    routers: list


def run(mix, seed, routers, **settings):
    """Send a mix through a number of routers, or directly if that is 0."""

    async def main():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "monotonic", asyncio.get_running_loop().time)
            patch.setattr(random, "random", random.Random(seed).random)
            return await _run(mix, seed, SimulatedCell(mix.deployments, mix.cache_tokens, routers, **settings))

    return virtual_time.run(main())


async def _run(mix, seed, cell):
    outcomes = {users.name: [] for users in mix.users}

    async def keep_sending(user, users):
        await asyncio.sleep(user.rng.uniform(0, START_S + users.pause_s))
        while True:
            await cell.send(users.next_call(user), outcomes[users.name].append)
            await asyncio.sleep(user.rng.expovariate(1 / users.pause_s))

    numbers = itertools.count()
    for users in mix.users:
        for _ in range(users.count):
            user = User(next(numbers), seed, users.model)
            if users.next_call is User.cached:
                cell.warm(user.cached())
            cell.start(keep_sending(user, users))
    await asyncio.sleep(mix.seconds)
    cell.check()
    waits_s = {name: [outcome.wait_s for outcome in sent] for name, sent in outcomes.items()}
    return Result(outcomes, waits_s, cell.routers)
