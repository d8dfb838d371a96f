"""300 agent crashes under load, with kept memory. ``KILLS`` sets their number, and ``KILLS_SEED`` their sequence."""

import os

import pytest

from tests.cluster.transports import NIXL, NIXL_TCP, TCP
from tests.pages.restarts import kill_at_random

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]
KILLS, SEED = int(os.environ.get("KILLS", "300")), os.environ.get("KILLS_SEED", "0")


@pytest.mark.parametrize("kind", [TCP, NIXL, NIXL_TCP])
def test_random_kills_give_no_wrong_byte(cluster, kind):
    totals = kill_at_random(cluster, kind, KILLS * (4 if kind == TCP else 1) // 6, SEED + kind)
    print(kind, dict(totals))
    assert totals["fenced"] >= totals["stopped"] > 0


def test_random_kills_give_wrong_bytes_without_the_fence(cluster):
    with pytest.raises(AssertionError, match="WRONG KV") as caught:
        kill_at_random(cluster, TCP, 200, SEED, "no-fence")  # stops at the first wrong block
    print(caught.value)
