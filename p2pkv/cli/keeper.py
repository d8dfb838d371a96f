"""``p2pkv keeper``: run the process that keeps an agent's memory across restarts, or show its status."""

from __future__ import annotations

import signal
from typing import Annotated

import msgspec
import typer

from p2pkv.cli import process
from p2pkv.cli.logs import set_up_logging
from p2pkv.cli.watchdog import STOP_SIGNALS
from p2pkv.config import Log
from p2pkv.errors import InvalidArgument
from p2pkv.keeper.protocol import Status, query
from p2pkv.keeper.server import Keeper


def keeper(
    socket: Annotated[str, typer.Option(metavar="PATH", help="Unix socket for the agent (its store.keeper).")],
    log_format: Annotated[str, typer.Option(metavar="text|json", help="Format of the log.")] = "text",
    status: Annotated[bool, typer.Option("--status", help="Show what a running keeper keeps, and exit.")] = False,
    json: Annotated[bool, typer.Option("--json", help="With --status: print one JSON object.")] = False,
) -> None:
    """Keep this node's memory tier across restarts of the agent, until SIGTERM or Ctrl-C.

    Run it as the agent's user. The memory is freed when both the keeper and the agent have stopped.
    """
    if log_format not in ("text", "json"):
        raise InvalidArgument("--log-format must be text or json", value=log_format)
    if json and not status:
        raise InvalidArgument("--json requires --status", hint="For a log in JSON, use --log-format json.")
    with process.exit_for_restart(as_json=json):
        if status:
            found = query(socket)
            print(msgspec.json.encode(found).decode() if json else describe(found))
            return
        process.fill_standard_descriptors()
        set_up_logging(Log(format="json" if log_format == "json" else "text"))
        server = Keeper(socket)
        for number in STOP_SIGNALS:
            signal.signal(number, lambda *_: server.stop())
        server.run(on_ready=lambda: process.notify_systemd("READY=1"))


def describe(status: Status) -> str:
    """Return a keeper's status as one line."""
    if status.manifest is not None:
        state = f"keeps an arena of {status.arena_bytes >> 20} MiB on {status.manifest.backing.pages.value} pages"
    elif status.creating is not None:
        state = f"has prefaulted {status.allocated_bytes >> 20} of {status.arena_bytes >> 20} MiB"
    else:
        state = f"could not prefault an arena: {status.failure}" if status.failure else "has no arena"
    if status.discarded_bytes:
        state += f"; engines still map {status.discarded_bytes >> 20} MiB of discarded arenas"
    return f"keeper {status.release} {state}"
