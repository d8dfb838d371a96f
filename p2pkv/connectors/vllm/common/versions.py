"""The vLLM versions that both connectors are tested with, by ``make test-vllm-versions``."""

from __future__ import annotations

import re
from typing import Final

from vllm import __version__ as vllm_version
from vllm.logger import init_logger

logger = init_logger("vllm.p2pkv")

OLDEST: Final = (0, 31)
NEWEST: Final = (0, 36)
SUPPORTED: Final = "0.31 to 0.36"


def release_of(version: str) -> tuple[int, int]:
    """Return a version's first two numbers. A build from an untagged checkout counts as the newest supported one."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    if numbers is None or version.startswith(("0.0.", "0.1.dev")):
        return NEWEST
    return int(numbers[1]), int(numbers[2])


RELEASE: Final = release_of(vllm_version)


def check_version(*, version: str = vllm_version) -> None:
    """Warn once if the vLLM version is untested. The connectors' startup checks decide whether the engine shares."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    if numbers is None or not OLDEST <= (int(numbers[1]), int(numbers[2])) <= NEWEST:
        logger.warning_once("p2pkv: tested with vLLM %s, and not with %s; continuing anyway", SUPPORTED, version)
