"""Cell-wide eviction in a cell with an agent of a released version."""

import pytest

from tests.cluster.test_admin import OPERATOR, settings  # noqa: F401
from tests.cluster.test_evict_cell import wait_until_ready
from tests.cluster.test_operator_commands import command
from tests.upgrade.conftest import since_1_0
from tests.upgrade.test_released import agent_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@since_1_0
def test_released_agent_is_listed_as_unconfirmed_and_still_evicts_alone(cluster, released, settings):  # noqa: F811
    [new], [old] = cluster.start(settings=settings), cluster.start(settings=settings, program=agent_of(released))
    cluster.connected()
    wait_until_ready(new)
    ended = command("evict", "--everything", "--cell", agent=new, P2PKV_TOKEN=OPERATOR)
    assert ended.returncode > 1 and f"{old.address}: its version has no" in ended.stdout, ended
    assert command("evict", "--everything", agent=old, P2PKV_TOKEN=OPERATOR).returncode == 0
