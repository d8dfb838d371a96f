"""``p2pkv warm``: prefetch the blocks that peers used most recently, before a new node receives traffic."""

from __future__ import annotations

import json
import sys
import time
from typing import Annotated, Final

import msgspec
import typer

from p2pkv.cli.durations import duration_option
from p2pkv.client.client import AgentClient
from p2pkv.config import parse_size
from p2pkv.errors import ConfigError
from p2pkv.wire.engine import Warming

POLL_INTERVAL_S: Final = 0.2


def warm(
    from_peers: Annotated[bool, typer.Option("--from-peers", help="Start a warm-up from peers' memory.")] = False,
    top: Annotated[str, typer.Option(metavar="SIZE", help="Amount to prefetch, such as 10GiB.")] = "",
    within: Annotated[float, duration_option("--within", 0.1, 86_400, "Time limit.")] = 600.0,
    wait: Annotated[bool, typer.Option(help="Wait for the warm-up to finish, and show its progress.")] = True,
    stop: Annotated[bool, typer.Option("--stop", help="Cancel a running warm-up.")] = False,
    socket: Annotated[str | None, typer.Option(metavar="PATH", help="The agent's Unix socket.")] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Prefetch the KV blocks that peers used most recently into this node's free memory, at low priority.

    Without --from-peers, the command only shows the state of the last warm-up. Pressing Ctrl-C does not cancel a
    running warm-up. Exits with 1 if the warm-up was cancelled or timed out. It is not an error if the peers have no
    blocks.
    """
    if from_peers and not top:
        raise ConfigError("--from-peers requires --top", hint="For example: --top 10GiB")
    if top and not from_peers:
        raise ConfigError("--top requires --from-peers", hint="Add --from-peers.")
    if stop and from_peers:
        raise ConfigError(
            "--from-peers and --stop are mutually exclusive", hint="Give one of the two; --stop takes no --top."
        )
    size = parse_size(top, key="--top") if top else 0
    if from_peers and size <= 0:
        raise ConfigError("--top must be greater than 0", top=top, hint="For example: --top 10GiB")
    with AgentClient(socket, name="p2pkv warm") as client:
        state = client.warm(size, within_ms=int(within * 1000), stop=stop)
        shown = 0.0
        while wait and state.running:
            time.sleep(POLL_INTERVAL_S)
            state = client.warm()
            if time.monotonic() - shown > 1.0 and state.running:
                shown = time.monotonic()
                print(_line(state), file=sys.stderr)
    if json_:
        print(json.dumps(msgspec.structs.asdict(state)))
    else:
        print(_line(state))
    if from_peers and wait and not state.complete:
        raise typer.Exit(1)


def _line(state: Warming) -> str:
    gib = 1 << 30
    rate = state.bytes_pulled / max(1, state.took_ms) / 1e6
    summary = (
        f"{state.seen_bytes / gib:.2f} of {state.top_bytes / gib:.2f} GiB from {state.peers} peers: "
        f"{state.blocks_pulled} blocks fetched, {state.blocks_here} already local, {state.blocks_failed} failed; "
        f"{state.bytes_pulled / gib:.2f} GiB in {state.took_ms / 1000:.1f} s ({rate:.2f} GB/s)"
    )
    return summary if state.running or not state.why else f"{summary}: {state.why}"
