"""A conformance test suite that runs an engine's KV connector against real agents (``docs/client.md``).

``contract`` defines the interface that a connector's author implements, ``cell`` runs the agents, and ``cases``
contains the test cases.
"""

from p2pkv.testing.cases import CASES, check
from p2pkv.testing.cell import Cell
from p2pkv.testing.contract import BLOCK_BYTES, BLOCK_TOKENS, NotConformant, Prompt, Replica, Setup

__all__ = ["BLOCK_BYTES", "BLOCK_TOKENS", "CASES", "Cell", "NotConformant", "Prompt", "Replica", "Setup", "check"]
