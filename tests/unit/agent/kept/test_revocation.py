"""Only settings that exclude a user need a new arena."""

import pytest

from p2pkv.agent.kept.revocation import why_revoked
from p2pkv.agent.kept.runs import Run
from p2pkv.config import Config, Engine

OWNER = Engine()
GROUP = Engine(socket_mode="0660", socket_group="0")
EVERYONE = Engine(socket_mode="0666")
BLUE = Engine(tenants=("0=blue",))


@pytest.mark.parametrize(
    ("before", "after", "revoked"),
    [
        (OWNER, GROUP, False),
        (GROUP, EVERYONE, False),
        (GROUP, Engine(socket_mode="0660", socket_group="root"), False),
        (EVERYONE, Engine(socket_mode="0666", socket_group="1"), False),
        (BLUE, Engine(tenants=("1=red", "root=blue")), False),
        (BLUE, OWNER, False),
        (GROUP, OWNER, True),
        (EVERYONE, GROUP, True),
        (GROUP, Engine(socket_mode="0660", socket_group="1"), True),
        (Engine(socket_mode="0660", socket_group="deleted-group"), GROUP, True),
        (OWNER, BLUE, True),
        (BLUE, Engine(tenants=("0=red", "1=blue")), True),
        (Engine(tenants=("deleted-user=blue",)), BLUE, True),
    ],
)
def test_changed_access(before, after, revoked):
    previous = Run.of(Config(engine=before), 1, 1)
    run = Run.of(Config(engine=after), 1, 2)
    assert bool(why_revoked(previous, run)) == revoked
