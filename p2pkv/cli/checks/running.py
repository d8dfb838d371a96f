"""Doctor's report on a running agent. The caller's own process is judged only for settings that it wants to change."""

from __future__ import annotations

import re
import socket
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.agent.engine.tenants import credentials_of
from p2pkv.cli.checks import host, in_agent
from p2pkv.cli.checks.base import Check, Group, PendingCheck, ok, read_text, run_checks, warn
from p2pkv.cli.checks.local import local_checks
from p2pkv.config import Config, changed

AGENT: Final = "agent"
"""The name of the check that says how the running agent was examined."""
OF_HOST: Final = ("cpu", "clock", "kernel limits", "shared memory", "engine socket")
"""The checks whose results do not depend on the process that runs them."""
SETTINGS: Final = {
    "arena": ("store.capacity", "store.huge_pages", "store.keeper"),
    "huge pages": ("store.capacity", "store.huge_pages", "store.keeper"),
    "gpu driver": ("store.capacity",),
    "state": ("state_dir",),
    "disk tier": ("disk.path", "disk.capacity"),
    "shared storage": ("shared.url",),
    "tenants": ("engine.tenants",),
    "peer port": ("peer.host", "peer.port"),
    "cell key": ("peer.host", "peer.keys"),
    "certificates": ("peer.tls",),
    "http port": ("http.enabled", "http.host", "http.port"),
    "http access": ("http.enabled", "http.host", "http.tokens", "http.tls"),
    "tokenizers": ("http.enabled", "http.tokenizers"),
    "nixl": ("transport.kind", "transport.nixl"),
}
"""For each check that validates settings, the prefixes of their keys."""


def examine_running(path: str, config: Config, given: Collection[str]) -> list[Check]:
    """Return the checks of the agent that listens on ``path``.

    Args:
        given: the keys of the settings in ``config`` that the user has passed explicitly.
    """
    pid = 0
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(in_agent.CONNECT_S)
            sock.connect(path)
            pid, user = credentials_of(sock)
        report = in_agent.ask(pid)
    except (OSError, msgspec.DecodeError) as error:
        return _from_outside(path, pid, config, given, error)
    value = f"process {pid} of user {user} ran these checks with its own settings"
    if new := [key for key in changed(report.settings, in_agent.masked(config)) if key in given]:
        value += f"; this shell checked the different {', '.join(new)}"
    here = [each for each in local_checks(_merged(report.settings, config, new), running=path) if _reads(each, new)]
    checks = [*run_checks([(Group.RUNTIME, AGENT, partial(ok, value))]), *report.checks, *run_checks(here)]
    return list({check.name: check for check in checks}.values())


def _from_outside(path: str, pid: int, config: Config, given: Collection[str], error: Exception) -> list[Check]:
    value = "runs, but did not check itself, so this report covers only the host and the settings that you passed"
    hint = "Run this as root or as the agent's user, in the agent's container and with its version of p2pkv."
    if isinstance(error, TimeoutError | msgspec.DecodeError):
        hint = "The agent or one of its mounts may hang. See its log, and: p2pkv status"
    checks: list[PendingCheck] = [(Group.RUNTIME, AGENT, partial(warn, value, hint))]
    checks += [each for each in local_checks(config, running=path) if each[1] in OF_HOST or _reads(each, given)]
    if files := re.search(r"Max open files +(\d+) +(\d+)", read_text(Path(f"/proc/{pid}/limits"))):
        limits = int(files[1]), int(files[2])
        checks.append((Group.HOST, "open files", partial(host.check_descriptors, config, limits)))
    return run_checks(checks)


def _reads(check: PendingCheck, keys: Collection[str]) -> bool:
    return any(key.startswith(SETTINGS.get(check[1], ())) for key in keys)


def _merged(base: Config, other: Config, keys: Collection[str]) -> Config:
    """Return ``base`` with the values that ``other`` has for these keys."""
    for key in keys:
        section, _, name = key.partition(".")
        value = getattr(other, section)
        if name:
            value = msgspec.structs.replace(getattr(base, section), **{name: getattr(value, name)})
        base = msgspec.structs.replace(base, **{section: value})
    return base
