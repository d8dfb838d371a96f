"""Runs the agent's startup checks, and tells invalid settings from a host that is not ready."""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable
from functools import partial

from p2pkv.cli.checks.base import Check, Status, run_checks
from p2pkv.cli.checks.memory import arena_bytes
from p2pkv.cli.checks.needed import startup_checks
from p2pkv.cli.process import is_transient
from p2pkv.config import Config
from p2pkv.errors import ConfigError, HostNotReady
from p2pkv.paths import SOCKET_PATH_BYTES_MAX
from p2pkv.store.memory import available_memory


def check_startup(config: Config) -> None:
    """Run all startup checks, and raise one error that lists every failure.

    Raises:
        HostNotReady: all failed checks may pass later.
        ConfigError: at least one will not.
    """
    memory, path = available_memory(), config.socket_path
    may_fit = mmap.PAGESIZE <= arena_bytes(config.store, memory) <= memory.total_bytes
    may_bind = len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX and not (os.path.isfile(path) or os.path.isdir(path))
    transient = {
        "arena": may_fit,
        "huge pages": may_fit,
        "engine socket": may_bind,
        "peer port": True,
        "http port": True,
    }

    def classified(name: str, run: Callable[[], Check]) -> Check:
        try:
            return run()
        except Exception as error:
            transient[name] = is_transient(error)
            raise

    checks = run_checks((group, name, partial(classified, name, run)) for group, name, run in startup_checks(config))
    if failed := [check for check in checks if check.status is Status.FAIL]:
        kind = HostNotReady if all(transient.get(check.name) for check in failed) else ConfigError
        raise kind(
            "\n".join(f"{check.name}: {check.value}" for check in failed),
            hint="\n".join(check.hint for check in failed if check.hint),
        )
