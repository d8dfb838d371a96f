"""Compares each class of request through the router and without it, on the same seeded traffic and in virtual time.

The router's request path is real. The engines and the cache are models.
"""

from statistics import fmean

import pytest

from tests.unit.scheduler.server.mixed_traffic import Mix, User, Users, run
from tests.unit.scheduler.server.simulated_clients import Deployment

MEAN_FACTOR = 1.5
LONGEST_FACTOR = 2.0
SLACK_S = 1.0
UNCACHED = [
    Users(User.new, 2, pause_s=10),
    Users(User.long_prompt, 1, pause_s=10),
    Users(User.short, 2, pause_s=5),
    Users(User.long_answer, 4, pause_s=20),
    Users(User.samples, 1, pause_s=10),
    Users(User.batch, 1, pause_s=10),
    Users(User.retries, 1, pause_s=10),
]
SECOND_MODEL = [Users(User.cached, 3, pause_s=2, model="n"), Users(User.new, 1, pause_s=5, model="n")]


def with_second_model(deployment, users):
    return Mix([deployment, Deployment("n", replicas=2)], [*users, *UNCACHED, *SECOND_MODEL])


MIXES = {
    "full memory": with_second_model(Deployment(), [Users(User.cached, 24, pause_s=1)]),
    "long queue": with_second_model(Deployment(), [Users(User.cached, 48, pause_s=1)]),
    "prefill backlog": with_second_model(
        Deployment(gpu_tokens=400_000), [Users(User.cached, 12, pause_s=2), Users(User.new, 32, pause_s=1)]
    ),
    "slow turnover": Mix(
        [Deployment(replicas=2)], [Users(User.slow, 11, pause_s=0.2), Users(User.long_prompt, 1, pause_s=10)]
    ),
    "many batches": with_second_model(
        Deployment(), [Users(User.cached, 12, pause_s=1), Users(User.small_batch, 4, pause_s=0.3)]
    ),
    "few sequences": with_second_model(
        Deployment(gpu_tokens=400_000, sequences_max=8), [Users(User.cached, 30, pause_s=1)]
    ),
}


def losers(direct, routed):
    """Return the classes that wait much longer through the router, with their waits."""
    found = []
    longest_direct_s = {}  # by model, because a class with few requests may miss the worst moments
    for name, waits_s in direct.waits_s.items():
        model = name.partition("/")[0]
        longest_direct_s[model] = max(longest_direct_s.get(model, 0.0), *waits_s)
    for name, direct_s in direct.waits_s.items():
        routed_s = routed.waits_s[name]
        if fmean(routed_s) > MEAN_FACTOR * fmean(direct_s) + SLACK_S:
            found.append(f"{name}: a mean of {fmean(routed_s):.1f} s instead of {fmean(direct_s):.1f}")
        longest_s = longest_direct_s[name.partition("/")[0]]
        if max(routed_s) > LONGEST_FACTOR * longest_s + SLACK_S:
            found.append(f"{name}: up to {max(routed_s):.1f} s instead of {longest_s:.1f}")
    return found


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("name", "seed", "routers", "settings"),
    [
        ("full memory", 1, 1, {}),
        ("prefill backlog", 1, 1, {}),
        ("slow turnover", 1, 1, {}),
        *(long(name, seed, 1, {}) for name in MIXES for seed in (2, 3)),
        *(long(name, 4, 2, {}) for name in MIXES),
        *(long(name, 5, 1, {"queue_size": 1_000}) for name in MIXES),
    ],
    ids=str,
)
def test_no_class_waits_much_longer_than_without_the_router(name, seed, routers, settings):
    direct = run(MIXES[name], seed, routers=0)
    routed = run(MIXES[name], seed, routers, **settings)
    assert losers(direct, routed) == []


@pytest.mark.parametrize("name", [long("few sequences"), "full memory"])
def test_limit_well_above_every_direct_wait_rejects_no_request(name):
    direct = run(MIXES[name], 1, routers=0)
    longest_s = max(map(max, direct.waits_s.values()))
    routed = run(MIXES[name], 1, routers=1, queue_max_s=MEAN_FACTOR * longest_s)
    assert {outcome.status for outcomes in routed.outcomes.values() for outcome in outcomes} <= {0, 200}


@pytest.mark.long
def test_thrashing_model_serves_more_turns_and_does_not_reorder_another_model():
    sessions = Users(User.cached, 70, pause_s=4)
    new_prompts = Users(User.new, 36, pause_s=1, model="n")
    short_prompts = Users(User.short, 2, pause_s=5)
    mix = Mix([Deployment(), Deployment("n", replicas=2)], [sessions, short_prompts, new_prompts], 900_000)
    direct = run(mix, 1, routers=0)
    routed = run(mix, 1, routers=1)
    assert len(routed.outcomes[sessions.name]) > 1.5 * len(direct.outcomes[sessions.name])
    assert any("overflow=1" in outcome.why for outcome in routed.outcomes[sessions.name])
    assert not any("overflow=1" in outcome.why for outcome in routed.outcomes[new_prompts.name])
    assert losers(direct, routed) == []
