"""The vLLM versions that both connectors are tested with, by ``make test-vllm-versions``."""

from __future__ import annotations

import re
from typing import Final

from vllm import __version__ as vllm_version
from vllm.logger import init_logger

from p2pkv.connectors.vllm.common.private_names import TABLE
from p2pkv.connectors.vllm.common.source_names import undefined

logger = init_logger("vllm.p2pkv")

OLDEST: Final = (0, 31)
NEWEST: Final = (0, 36)
SUPPORTED: Final = "0.31 to 0.36"


def release_of(version: str) -> tuple[int, int]:
    """Return a version's first two numbers. A build from an untagged checkout is identified by its source."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    if numbers is None or version.startswith(("0.0.", "0.1.dev")):
        return _release_of_source()
    return int(numbers[1]), int(numbers[2])


def _release_of_source() -> tuple[int, int]:
    """Return the newest release of whose new names vLLM has most, so that one rename does not change the result."""
    rows = [row for reliance in TABLE for row in reliance.names if row.since > OLDEST]
    for release in sorted({row.since for row in rows}, reverse=True):
        added = [row for row in rows if row.since == release]
        present = [row for row in added if not undefined(row)]
        if 2 * len(present) > len(added):
            return release
    return OLDEST


RELEASE: Final = release_of(vllm_version)
IS_DEVELOPMENT_BUILD: Final = "dev" in vllm_version
"""Whether vLLM may have changes of the release after ``RELEASE``. A nightly build is numbered after the latest tag."""


def check_version(*, version: str = vllm_version) -> None:
    """Warn once if the vLLM version is untested. The connectors' startup checks decide whether the engine shares."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    if numbers is None or not OLDEST <= (int(numbers[1]), int(numbers[2])) <= NEWEST:
        logger.warning_once("p2pkv: tested with vLLM %s, and not with %s; continuing anyway", SUPPORTED, version)
