"""The layout of the tests of tracing."""

from tests.cluster.agents import make_layout

BLOCK = 65_536
LAYOUT = make_layout(BLOCK)
