"""The scenarios of the fleet benchmark, and the requests that each consists of."""

from __future__ import annotations

import enum
import itertools
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.fleet import pace, workloads
from p2pkv.bench.fleet.workloads import Shape, Turn, User
from p2pkv.errors import InvalidArgument

FAN_OUT_TURNS: Final = 8
"""In a fan-out, one in this many turns starts sub-agents."""
SLOWDOWN: Final = 2.5
"""The assumed duration of a request in a loaded fleet, over that on an idle engine. It only sizes the scenarios."""


class Change(enum.Enum):
    """What happens to a fleet during a scenario."""

    SECOND_ROUTER = enum.auto()
    JOIN = enum.auto()
    DEATH = enum.auto()
    RESTARTS = enum.auto()


class Hardware(enum.Enum):
    """The sizes of a fleet that the benchmark starts. Scenarios with equal ones run on one fleet, in turn."""

    USUAL = "usual"
    TIGHT_MEMORY = "tight"
    LARGE_BLOCKS = "large"


class Scenario(NamedTuple):
    """A kind of traffic. It continues the sessions of the previous scenario, if that has the same ``users``.

    Attributes:
        users: a function of (shape, content, number, count) that returns one user.
        pause_s: the mean time between an answer and the user's next request.
    """

    name: str
    users: Callable[[Shape, str, int, int], User] = workloads.agent
    pause_s: float = 3.0
    fans_out: bool = False
    change: Change | None = None
    hardware: Hardware = Hardware.USUAL

    @property
    def needs_deployment(self) -> bool:
        """Whether the scenario can run only on a fleet that the benchmark starts."""
        return self.change is not None or self.hardware is Hardware.LARGE_BLOCKS


GENERATED: Final = (
    Scenario("no-hits", workloads.stranger, pause_s=4.0),  # first, to fill the caches
    Scenario("steady"),
    Scenario("busy", pause_s=1.0),
    Scenario("fan-out", pause_s=6.0, fans_out=True),
    Scenario("two-routers", change=Change.SECOND_ROUTER),
    Scenario("join", pause_s=2.0, change=Change.JOIN),
    Scenario("death", change=Change.DEATH),
    Scenario("restarts", change=Change.RESTARTS),  # last, because it leaves sticky sessions unbalanced
    Scenario("tight-memory", hardware=Hardware.TIGHT_MEMORY),
    Scenario("large-blocks", hardware=Hardware.LARGE_BLOCKS),
)


class Script(NamedTuple):
    """A scenario's requests, which are the same for every system.

    Attributes:
        warm_up: the requests that put the users' sessions into the caches. They are not measured.
        users: each user's turns.
    """

    scenario: Scenario
    warm_up: list[Turn]
    users: list[list[Turn]]
    pause_s: float


def available(shape: Shape) -> list[Scenario]:
    """Return a scenario for each trace and the generated ones, in the order in which they run.

    Raises:
        InvalidArgument: a trace cannot be read, or its name is taken.
    """
    paths = map(Path, shape.traces)
    found = [*(Scenario(each.name.partition(".")[0], workloads.Trace(each, shape).user) for each in paths), *GENERATED]
    if len({each.name for each in found} - {""}) < len(found):
        raise InvalidArgument("a trace has no name, or that of another scenario", hint="Rename the file.")
    return found


def choose(known: Sequence[Scenario], names: Sequence[str], others: Sequence[str] = ()) -> list[Scenario]:
    """Return the named scenarios, or all.

    Raises:
        InvalidArgument: a name is not among the ``known`` ones, or the ``others`` that the caller handles.
    """
    possible = [*(scenario.name for scenario in known), *others]
    if unknown := set(names) - set(possible):
        hint = f"With these options, choose from {', '.join(possible)}."
        raise InvalidArgument("the scenario is not available", name=min(unknown), hint=hint)
    return [each for each in known if each.name in names or not names]


def scripts(chosen: Sequence[Scenario], shape: Shape, run: int, cache_tokens: int) -> Iterator[Script]:
    """Yield the scripts of one run, for a fleet whose host memory holds ``cache_tokens``. A scenario's turns do not
    depend on which others are chosen.
    """
    known = [*(each for each in chosen if each not in GENERATED), *GENERATED]
    for (make, hardware), same_users in itertools.groupby(known, lambda each: (each.users, each.hardware)):
        group, count = list(same_users), shape.concurrency
        if not set(group) & set(chosen):
            continue
        if hardware is Hardware.TIGHT_MEMORY:
            count = math.ceil(shape.working_set * cache_tokens / shape.prompt_tokens)
        content = f"{shape.seed}.{run}.{zlib.crc32(ascii(group[0].name).encode()):x}"
        users = [make(shape, content, number, count) for number in range(count)]
        unsent = list(map(next, users))
        stretch = max(1.0, count / shape.concurrency)  # more users must not mean more requests per second
        for scenario in group:
            turns = [_take(user, number, scenario, shape) for number, user in enumerate(users)]
            if scenario in chosen:
                warm_up = [each._replace(forks=()) for each in unsent if not each.last]
                yield Script(scenario, warm_up, turns, scenario.pause_s * stretch)
            unsent = [] if scenario in chosen else [each[-1] for each in turns]


def _take(user: User, number: int, scenario: Scenario, shape: Shape) -> list[Turn]:
    """Return a user's next turns, which take about ``shape.scenario_s``."""
    turns, left_s = list[Turn](), shape.scenario_s
    answer_s = SLOWDOWN * Shape.output_tokens * pace.STEP_S
    while not turns or left_s > answer_s + scenario.pause_s / 2:
        turn = next(user)
        if scenario.fans_out and (number + len(turns)) % FAN_OUT_TURNS == 0:
            turn = workloads.with_sub_agents(turn, shape)
            left_s -= workloads.SUB_AGENT_TURNS * answer_s
        left_s -= answer_s + turn.new_tokens / shape.prompt_tokens * Shape.prompt_tokens * pace.TOKEN_S
        # A pause wraps around at the scenario's end. Cutting it there would make all users send at once.
        turns.append(turn._replace(pause=turn.pause % (left_s / scenario.pause_s) if left_s > 0 else 0.0))
        left_s -= turn.pause * scenario.pause_s
    return turns
