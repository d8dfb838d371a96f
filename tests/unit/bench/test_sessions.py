"""A trace's chats stay separate sessions, whatever they share."""

import pytest

from p2pkv.bench.sessions import with_sessions
from p2pkv.bench.trace import Request, session_of
from p2pkv_benchmarks.route.affinity import split_crowded


def chats(count, system_blocks, *, systems=1, turn_blocks=8, partial=False, turns=3):
    """Return requests whose ``output_tokens`` is the number of their chat."""
    requests = []
    for turn in range(1, turns + 1):
        for chat in range(count):
            system, own = 1_000 * (chat % systems), 1_000 * (systems + chat)
            chain = [*range(system, system + system_blocks), *range(own, own + turn_blocks * turn)]
            requests.append(Request(len(requests), chain + [-own - turn] * partial, chat))
    return requests


@pytest.mark.parametrize("infer", [with_sessions, split_crowded])
@pytest.mark.parametrize("system_blocks", [0, 1, 4, 100])
@pytest.mark.parametrize(
    ("count", "options"), [(2, {}), (20, {"systems": 5}), (20, {"partial": True}), (10, {"turn_blocks": 1})]
)
def test_each_chat_is_one_session(infer, system_blocks, count, options):
    found = {(each.output_tokens, session_of(each)) for each in infer(chats(count, system_blocks, **options))}
    assert len(found) == len({session for _, session in found}) == count
