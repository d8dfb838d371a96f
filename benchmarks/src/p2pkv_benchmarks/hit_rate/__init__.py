"""``p2pkv bench hit-rate``: a cell's hit rate on a trace, beside one large agent and the cell's own capacity curve.

``replay`` plays the trace on one cell of real agents, and ``run`` compares the cells.
"""

from enum import StrEnum


class Routing(StrEnum):
    """Where a request goes: to any node, to its session's node, or to any in one half of the nodes."""

    RANDOM = "random"
    STICKY = "sticky"
    HALF = "half"


class Model(StrEnum):
    """The KV groups beside full attention: none, three with recurrent state, or one with a sliding window."""

    DENSE = "dense"
    RECURRENT = "recurrent"
    WINDOW = "window"
