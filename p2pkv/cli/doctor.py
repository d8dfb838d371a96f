"""``p2pkv doctor``: what works on this host, and what to do about what does not.

Reads only, starts no agent, needs no network (but for ``--cluster``). Exit code 0 when an agent with this configuration
would start (warnings included), 1 when it would not.
"""

from __future__ import annotations

import shutil
import textwrap
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

import p2pkv
from p2pkv.cli.checks import host, memory, network, transport
from p2pkv.cli.checks.base import Check, Group, Status, run_checks
from p2pkv.cli.checks.needed import needed
from p2pkv.cli.doctor_cluster import examine_cluster
from p2pkv.cli.endpoint import SYSTEM_FILE, AgentOption, settings
from p2pkv.cli.status import show
from p2pkv.config import Config, pairs
from p2pkv.paths import find_socket

MARKS: Final = {Status.OK: "ok", Status.WARN: "warn", Status.FAIL: "FAIL"}
COLOURS: Final = {Status.OK: "green", Status.WARN: "yellow", Status.FAIL: "red"}
NAME_WIDTH: Final = 15
LINE_MAX: Final = 140


def doctor(
    config: Annotated[
        Path | None,
        typer.Option(help=f"Configuration to judge; default: $P2PKV_CONFIG, else {SYSTEM_FILE} if it is there."),
    ] = None,
    set_: Annotated[
        list[str] | None, typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="As for p2pkv agent; repeatable.")
    ] = None,
    json: Annotated[bool, typer.Option("--json", help="One JSON object instead of a table.")] = False,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Ask all nodes that this host's agent can see, instead of this host.")
    ] = False,
    agent: AgentOption = "",
) -> None:
    """Say what works on this host, and what to do about what does not; with --cluster, between all nodes."""
    if cluster:
        raise typer.Exit(0 if examine_cluster(agent, config, as_json=json) else 1)
    checks = examine(settings(config, pairs(set_)))
    failed = any(check.status is Status.FAIL for check in checks)
    if json:
        report = {"version": p2pkv.__version__, "ok": not failed, "checks": checks}
        typer.echo(msgspec.json.encode(report))
    else:
        show([table(checks, shutil.get_terminal_size((100, 24)).columns)])
    raise typer.Exit(1 if failed else 0)


def examine(config: Config) -> list[Check]:
    """Every check, in the order of the report."""
    path = config.engine.socket or find_socket()  # a service's agent listens elsewhere than this user's would
    running = path if network.agent_answers(path) else ""
    return run_checks(
        [
            (Group.RUNTIME, "python", host.check_python),
            *needed(config, running=running, ask=True),
            (Group.MEMORY, "shared memory", memory.check_dev_shm),
            (Group.HOST, "cpu", host.check_cpu),
            (Group.HOST, "clock", host.check_clock),
            (Group.HOST, "open files", partial(host.check_descriptors, config)),
            (Group.HOST, "environment", host.check_environment),
            (Group.NETWORK, "kernel limits", host.check_kernel),
            (Group.TRANSPORT, "nixl", partial(transport.check_nixl, config.transport)),
            (Group.TRANSPORT, "rdma", transport.check_rdma),
        ]
    )


def table(checks: Sequence[Check], width: int) -> str:
    """The report: findings by group, a hint under each that has one, and a last line that sums up."""
    wrap = partial(textwrap.wrap, width=max(40, min(width, LINE_MAX)), break_long_words=False, break_on_hyphens=False)
    margin = " " * (2 + 5 + NAME_WIDTH)
    lines = []
    for group in Group:
        members = [check for check in checks if check.group is group]
        if members:
            lines.append(typer.style(group.value, bold=True))
        for check in members:
            mark = typer.style(f"{MARKS[check.status]:<5}", fg=COLOURS[check.status])
            first, *others = wrap(check.value, initial_indent=margin, subsequent_indent=margin) or [""]
            lines += [f"  {mark}{check.name:<{NAME_WIDTH}}{first.lstrip()}", *others]
            hint = wrap(check.hint, initial_indent=margin + "-> ", subsequent_indent=margin + "   ")
            lines += [typer.style(line, dim=True) for line in hint]
    counts = Counter(check.status for check in checks)
    verdict = "An agent would not start." if counts[Status.FAIL] else "An agent would start."
    summary = f"{counts[Status.OK]} ok, {counts[Status.WARN]} warnings, {counts[Status.FAIL]} failures. {verdict}"
    return "\n".join([*lines, "", summary])
