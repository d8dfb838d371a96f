"""The transitions of the agent's lifecycle state."""

import pytest

from p2pkv.agent.state import NodeState


@pytest.mark.parametrize(
    ("transitions", "label", "draining", "stopping"),
    [
        ("", "starting", False, False),
        ("finish_startup", "ready", False, False),
        ("begin_drain finish_startup", "draining", True, False),
        ("begin_drain undo_drain", "ready", False, False),
        ("begin_shutdown finish_startup", "draining", False, True),
        ("finish_startup begin_drain begin_shutdown undo_drain", "draining", True, True),
    ],
)
def test_state_after_transitions(transitions: str, label: str, draining: bool, stopping: bool) -> None:
    state = NodeState()
    for name in transitions.split():
        getattr(state, name)()
    assert (state.label, state.ready, state.draining, state.stopping) == (label, label == "ready", draining, stopping)
