"""What the agent tells an engine about the eviction of a prompt that has no keys for its cache."""

import pytest

from p2pkv.agent.deletions.engines import _deleted_in
from p2pkv.index.hashing import pack_keys
from p2pkv.types import PRIVATE_PREFIX
from p2pkv.wire.deletions import EvictCaches
from p2pkv.wire.eviction import Selection
from tests.unit.agent.nodes import BLUE, RED


@pytest.mark.parametrize(
    ("layout", "is_emptied"),
    [
        (BLUE.replace(revision="other weights"), False),
        (BLUE.replace(revision=PRIVATE_PREFIX), True),
        (RED.replace(revision=PRIVATE_PREFIX), False),
    ],
    ids=["known cache", "weights not yet hashed", "another tenant"],
)
def test_only_a_cache_that_may_have_the_prompt_is_emptied(layout, is_emptied):
    eviction = EvictCaches(1, Selection(prompt=[(BLUE, pack_keys([7]))]))
    assert _deleted_in({layout.namespace: layout}, [eviction], was_away=False) == (None if is_emptied else {})
