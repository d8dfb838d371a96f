"""The subcommands of ``p2pkv``."""

from typing import Final

COMMANDS: Final[dict[str, str]] = {
    "plan": "Size a fleet, and write its chart values.",
    "agent": "Run this node's agent.",
    "keeper": "Keep this node's memory tier across agent restarts.",
    "router": "Route requests to the engine with the lowest TTFT.",
    "status": "Show a node's usage, hit rate and problems.",
    "top": "Show live usage and throughput for all nodes.",
    "drain": "Hand cached blocks to peers before this node is stopped.",
    "evict": "Evict or count the blocks of a node or the cell.",
    "retain": "Keep a prompt in the cache for a time.",
    "release": "End a lease that keeps a prompt in the cache.",
    "lookup": "Show which nodes hold a prompt's prefix.",
    "explain": "Show an agent's fetch plan for a prompt.",
    "warm": "Prefetch the blocks that peers used most recently.",
    "doctor": "Check this host, its GPUs or the cluster for problems.",
    "connect": "Add p2pkv to the engines of a Kubernetes manifest.",
    "verify": "Test that running engines share the right KV.",
    "support-bundle": "Collect diagnostics into an archive, without secrets.",
    "bench": "Run benchmarks.",
    "keys": "Generate and rotate the cell's keys.",
    "token": "Create a token for the HTTP API.",
    "sim": "Simulate gossip with failures, partitions and restarts.",
    "record": "Record a node's requests as a trace for sim-cache.",
    "sim-cache": "Compare eviction policies on a request trace.",
    "demo": "Compare cold, fetched and recomputed prefixes on vLLM.",
}
"""Maps each subcommand's name to its one-line summary, in the order shown in the help. A subcommand is implemented in
the module ``p2pkv.cli.<name>``, unless one of the sets below has it.
"""

IN_OPS: Final = {
    "status",
    "top",
    "drain",
    "evict",
    "retain",
    "release",
    "lookup",
    "explain",
    "warm",
    "doctor",
    "support-bundle",
    "record",
}
"""The subcommands that are implemented in ``p2pkv.cli.ops.<name>``."""

IN_BENCHMARKS: Final = {"sim", "demo"}
"""The subcommands whose modules are entry points of p2pkv-benchmarks."""
