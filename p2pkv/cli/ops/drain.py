"""``p2pkv drain``: prepare a node for shutdown by handing its blocks to peers."""

from __future__ import annotations

import json
import sys
import time
from typing import Annotated, Final

import typer

from p2pkv.agent.http.auth import DRAIN
from p2pkv.cli.durations import duration_option
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint, JsonOption, plain
from p2pkv.cli.ops.status import drain_progress, left_behind
from p2pkv.config import parse_size

POLL_INTERVAL_S: Final = 0.2
PROGRESS_INTERVAL_S: Final = 2.0
COMPLETE: Final = "The drain is complete. The agent can be stopped."


def drain(
    agent: AgentOption = "",
    undo: Annotated[bool, typer.Option("--undo", help="Cancel the drain and accept new blocks again.")] = False,
    within: Annotated[float, duration_option("--within", 0.1, 3_600, "Time limit for the handover.")] = 30.0,
    top: Annotated[
        str,
        typer.Option(
            metavar="SIZE", help="Hand over at most this much, such as 10GiB or 0; default: all that peers accept."
        ),
    ] = "",
    config: ConfigOption = None,
    json_: JsonOption = False,
) -> None:
    """Drain a node before shutdown. The node stops storing new blocks, hands its blocks in memory and on disk to
    peers, and reports the blocks that have no other copy.

    The node keeps serving its blocks until it is stopped. Pressing Ctrl-C does not cancel the drain.
    """
    endpoint = Endpoint(agent, config)
    request = {"undo": undo, "within_s": within} | ({"top_bytes": parse_size(top, key="--top")} if top else {})
    state, shown = endpoint.post("/v1/drain", request, DRAIN), time.monotonic()
    while not undo and not state["can_go"]:
        time.sleep(POLL_INTERVAL_S)
        state = endpoint.get("/v1/drain")
        if state["state"] == "no":
            break
        if time.monotonic() - shown > PROGRESS_INTERVAL_S:
            shown = time.monotonic()
            print(plain(drain_progress(state)), file=sys.stderr)
    if json_:
        print(json.dumps(state))
    elif state["can_go"]:
        left = left_behind(state)
        verdict = ["The hand-over has ended. The agent can be stopped.", *left] if left else [COMPLETE]
        print("\n".join([plain(drain_progress(state)), *verdict]))
    else:
        print("This node accepts new blocks.")
    if not undo and not state["can_go"]:
        raise typer.Exit(1)  # another client cancelled the drain
