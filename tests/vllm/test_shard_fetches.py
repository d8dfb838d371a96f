"""How a worker turns its agent's answers into the position from which a load is declined."""

import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from p2pkv.connectors.vllm.paged.metadata import Blocks, Load
    from p2pkv.connectors.vllm.paged.shard_fetches import declined_from

from p2pkv.types import Status
from p2pkv.wire.engine import Matched
from tests.cluster.agents import make_layout

STATUSES = {"L": Status.OK, "P": Status.OK, "-": Status.MISS, "R": Status.RECOMPUTE}


def decide(attention, window, **fields):
    """Each letter is a block: (L)ocal, at a (P)eer, to (R)ecompute, or unknown (-). The load starts at token 32."""

    def match(layout, query):
        letters = b"".join(query.keys).decode()
        local = len(letters) - len(letters.lstrip("L"))
        anywhere = len(letters) - len(letters.lstrip("LP"))
        return Matched(b"", local, anywhere, [], bytes(STATUSES[each] for each in letters))

    groups = [
        Blocks(make_layout(window_tokens=window_tokens), [each.encode() for each in letters], [])
        for window_tokens, letters in ((32, window), (0, attention))
    ]
    return declined_from(Load("request", groups, 3.0, start=32, **({"recompute_s": 1.0} | fields)), groups, match)


@pytest.mark.parametrize(
    ("attention", "window", "position"),
    [
        ("LPPP", "PP", None),
        ("LLPR", "PP", 80),
        ("LLLL", "LR", 32),
        ("LLRR", "RR", 64),
        ("L-RR", "PP", 48),
        ("LL--", "PP", None),  # the read may still find them through an earlier lookup's hints
    ],
)
def test_load_is_declined_where_the_agent_would_recompute(monkeypatch, attention, window, position):
    assert decide(attention, window) == position
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.shard_fetches.KEYS_MAX", 3)
    assert decide(attention, window) == position


def test_only_local_blocks_are_loaded_after_a_timeout():
    assert decide("LLPP", "PP", has_timed_out=True) == 64
    assert decide("LLLL", "LL", has_timed_out=True) is None
