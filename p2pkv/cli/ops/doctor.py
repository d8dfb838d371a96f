"""``p2pkv doctor``: check this host for problems and suggest fixes.

By default, the command does not start an agent. It exits with 0 if an agent with the given configuration would start,
even if there are warnings, and with 1 otherwise or if the running agent hangs.
With ``--cluster`` or ``--gpu``, it exits with 1 if any check fails.
"""

from __future__ import annotations

import os
import shutil
import textwrap
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

import p2pkv
from p2pkv.cli.checks import in_agent, running
from p2pkv.cli.checks.base import Check, Group, Status, run_checks
from p2pkv.cli.checks.local import local_checks
from p2pkv.cli.durations import duration_option
from p2pkv.cli.endpoint import SYSTEM_FILE, AgentOption, settings
from p2pkv.cli.ops.doctor_cluster import examine_cluster
from p2pkv.cli.ops.status import show
from p2pkv.config import Config, changed, pairs
from p2pkv.config.files import read
from p2pkv.errors import InvalidArgument
from p2pkv.paths import SYSTEM, find_socket

MARKS: Final = {Status.OK: "ok", Status.WARN: "warn", Status.FAIL: "FAIL"}
COLOURS: Final = {Status.OK: "green", Status.WARN: "yellow", Status.FAIL: "red"}
NAME_WIDTH: Final = 15
LINE_MAX: Final = 140
AGENT_VERDICTS: Final = ("An agent would start.", "An agent would not start.")
RUNNING_VERDICTS: Final = ("The agent is running.", "The agent is running, but would not start again.")
STARTING_VERDICTS: Final = ("The agent is starting or stopping.", "The agent is starting or stopping; a check failed.")
HUNG_VERDICTS: Final = ("", "The agent does not respond.")
SIZE: Final = "256MiB"


def doctor(
    config: Annotated[
        Path | None,
        typer.Option(help=f"Configuration file to check; default: $P2PKV_CONFIG, else {SYSTEM_FILE} if it exists."),
    ] = None,
    set_: Annotated[
        list[str] | None, typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="Override a setting; repeatable.")
    ] = None,
    json: Annotated[bool, typer.Option("--json", help="Print one JSON object instead of a table.")] = False,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Check all nodes known to the agent instead of this host.")
    ] = False,
    agent: AgentOption = "",
    gpu: Annotated[
        bool, typer.Option("--gpu", help="Move KV pages through every GPU as an engine does, and verify every byte.")
    ] = False,
    devices: Annotated[str, typer.Option(metavar="0,1,...", help="With --gpu: test these GPUs only.")] = "",
    host_ranks: Annotated[
        int, typer.Option(min=0, max=16, metavar="N", help="With --gpu: use N processes on host memory, and no GPU.")
    ] = 0,
    size: Annotated[str, typer.Option(help="With --gpu: the size of one transfer for each GPU.")] = SIZE,
    hold: Annotated[
        int, duration_option("--hold", 0, 3_600, "With --gpu: hold pages for another node's --peer.", whole=True)
    ] = 0,
    peer: Annotated[
        str, typer.Option(metavar="NODE", help="With --gpu: read from the node (ID or address) that runs --hold.")
    ] = "",
) -> None:
    """Check this host for problems and suggest fixes. With --cluster, check all nodes and the links between them.

    The --gpu option needs the inference engine's Python environment. Run the command in that environment, or set
    P2PKV_VLLM_PYTHON to its interpreter.
    """
    if gpu and cluster:
        raise InvalidArgument("--gpu and --cluster are mutually exclusive", hint="To test two nodes, use --gpu --peer.")
    if not gpu and (devices or host_ranks or size != SIZE or hold or peer):
        raise InvalidArgument("--devices, --host-ranks, --size, --hold and --peer require --gpu")
    if agent and not (cluster or gpu):
        typer.echo("warning: --agent requires --cluster or --gpu; checking this host instead", err=True)
    if cluster:
        raise typer.Exit(0 if examine_cluster(agent, settings(config, pairs(set_)), as_json=json) else 1)
    loaded, measured, verdicts = settings(config, pairs(set_)), {}, AGENT_VERDICTS
    if gpu:
        from p2pkv.cli.ops.doctor_gpu import examine_gpus

        checks, measured["measured"] = examine_gpus(
            loaded, agent=agent, devices=devices, host_ranks=host_ranks, size=size, hold_s=hold, peer=peer
        )
        passed = "The pages were held." if hold else "Every byte was verified. Throughput is per rank."
        verdicts = (passed, "The self-test failed.")
    else:
        given = [*changed(Config(), loaded), *_keys_in_file(config), *(each.key for each in pairs(set_))]
        checks = examine(loaded, given)
        verdicts = _verdicts(checks)
    failed = any(check.status is Status.FAIL for check in checks)
    if json:
        report = {"version": p2pkv.__version__, "ok": not failed, "checks": checks, **measured}
        typer.echo(msgspec.json.encode(report))
    else:
        show([table(checks, shutil.get_terminal_size((100, 24)).columns, verdicts)])
    raise typer.Exit(1 if failed else 0)


def examine(config: Config, given: Collection[str] = ()) -> list[Check]:
    """Run all host checks and return their results in report order.

    If an agent runs, its own settings apply, except for the keys in ``given``.
    """
    path = config.engine.socket or find_socket()  # a system service's socket differs from this user's default
    chosen = config.engine.socket or os.environ.get("P2PKV_SOCKET") or os.path.exists(path)
    if not chosen and in_agent.find_process(system := f"{SYSTEM}/agent.sock"):
        path = system  # the service has not created its socket yet
    if of_agent := running.examine_running(path, config, given):
        return of_agent
    return running.examine_beside(run_checks(local_checks(config)), config, given)


def _keys_in_file(config: Path | None) -> list[str]:
    """Return the keys that the configuration file sets, including those that it sets to their defaults."""
    file = os.path.expanduser(config or os.environ.get("P2PKV_CONFIG") or SYSTEM_FILE)
    return [each.key for each in read(file)] if os.path.isfile(file) and os.access(file, os.R_OK) else []


def _verdicts(checks: Sequence[Check]) -> tuple[str, str]:
    agent = next((check for check in checks if check.name == running.AGENT), None)
    if agent is None:
        return AGENT_VERDICTS
    if agent.status is Status.FAIL:
        return HUNG_VERDICTS
    return STARTING_VERDICTS if running.STARTING in agent.value else RUNNING_VERDICTS


def table(checks: Sequence[Check], width: int, verdicts: tuple[str, str] = AGENT_VERDICTS) -> str:
    """Format doctor check results as text, grouped by section, with suggested fixes and a summary line.

    ``verdicts`` is a pair of closing sentences for the summary. The first is used if no check failed, and the second
    otherwise.
    """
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
    verdict = verdicts[bool(counts[Status.FAIL])]
    summary = f"{counts[Status.OK]} ok, {counts[Status.WARN]} warnings, {counts[Status.FAIL]} failures. {verdict}"
    return "\n".join([*lines, "", summary])
