"""Which part of a prompt the policy keeps for other conversations."""

import pytest

from p2pkv._native import LeafPolicy
from p2pkv.index.hashing import pack_keys

PROMPT = [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize(
    ("others", "shared"),
    [
        pytest.param([[7, 8]], 0, id="unrelated"),
        pytest.param([[1, 2], [1, 2, 3, 4]], 0, id="its own turns"),
        pytest.param([[1, 2, 30], [1, 2, 3, 4, 50]], 0, id="its own turns' last blocks"),
        pytest.param([[1, 2, 30], [1, 2, 31]], 2, id="two other requests"),
        pytest.param([[1, 2, 30], [1, 2, 30, 40]], 2, id="another conversation"),
        pytest.param([[1, 20], [1, 21], [1, 2, 3, 40], [1, 2, 3, 41]], 3, id="the deepest branch"),
        pytest.param([[*PROMPT, 70], [*PROMPT, 71]], 6, id="continued"),
    ],
)
def test_shared_prefix(others: list[list[int]], shared: int) -> None:
    policy = LeafPolicy(1_024)
    assert policy.shared_prefix(pack_keys(PROMPT)) == 0
    for now, prompt in enumerate([*others, PROMPT]):
        policy.use(pack_keys(prompt), 10.0 * now)
    assert policy.shared_prefix(pack_keys(PROMPT)) == shared
    policy.evict(100, 100.0)
    assert policy.shared_prefix(pack_keys(PROMPT)) == 0
