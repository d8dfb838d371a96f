"""The subcommands of ``p2pkv``."""

from typing import Final

COMMANDS: Final[dict[str, str]] = {
    "agent": "Run this node's agent.",
    "router": "Send requests where their first token comes soonest.",
    "status": "Say how this node is, what is wrong, and what to do next.",
    "top": "Show the cell live: who pulls from whom, and how fast.",
    "drain": "Hand hot blocks to peers before this node is stopped.",
    "evict": "Drop blocks of this node, or count them.",
    "lookup": "Ask an agent who holds a prefix.",
    "explain": "Say how an agent would get a prefix, how far, and why.",
    "warm": "Fill a cold agent with what its peers used last.",
    "doctor": "Say what does not work on this host, and what to do.",
    "support-bundle": "Pack what others need to help you, without secrets.",
    "bench": "Measure, beside raw sockets and other limits.",
    "keys": "Make and rotate the keys of a cell.",
    "token": "Make a token for an operator.",
    "sim": "Simulate a cell: deaths, partitions, restarts, chaos.",
    "record": "Record a node's requests as a trace for sim-cache.",
    "sim-cache": "Try eviction policies on a trace of requests.",
    "demo": "One prefix, two vLLM replicas: cold, pulled, recomputed.",
}
"""Subcommands in the order that help shows them, each with its line there. The module is ``p2pkv.cli.<name>``."""
