"""Detects feature differences between the supported vLLM versions, and warns about unsupported versions.

``make test-vllm-versions`` tests the offloading tier against every supported version.
"""

from __future__ import annotations

import dataclasses
import re
from typing import Final

from vllm import __version__ as vllm_version
from vllm.logger import init_logger
from vllm.v1.kv_offload.base import RequestOffloadingContext
from vllm.v1.kv_offload.tiering import base as tiering

from p2pkv.errors import ConfigError

logger = init_logger("vllm.p2pkv")

OLDEST: Final = (0, 32)
NEWEST: Final = (0, 35)
SUPPORTED: Final = "0.32 to 0.35"

RequestContext: Final = getattr(tiering, "SecondaryTierRequestContext", RequestOffloadingContext)
"""The return type of the offloading tier's ``on_new_request``. In vLLM 0.35 and later, it indicates whether vLLM should
store the request's blocks in the tier.
"""

HAS_ACCESS_MODE: Final = hasattr(tiering.SecondaryTierManager, "access_mode")
"""Whether vLLM can configure a tier as read-only or write-only (0.35 and later)."""

DEFERS_RELEASE: Final = "deferred_release" in {field.name for field in dataclasses.fields(tiering.JobResult)}
"""Whether vLLM (0.34 and later) can defer freeing a failed load's destination memory while that memory may still be
written to.
"""


def check_version(tier: type, version: str = vllm_version) -> None:
    """Check that an offloading tier or connector class implements all abstract methods of the installed vLLM, and warn
    if the vLLM version is untested.

    Raises:
        ConfigError: vLLM requires methods that the class does not implement.
    """
    if missing := sorted(getattr(tier, "__abstractmethods__", ())):
        raise ConfigError(
            f"vLLM {version} requires methods that p2pkv does not implement: {', '.join(missing)}",
            hint=f"Run vLLM {SUPPORTED}, or a newer p2pkv.",
        )
    numbers = re.match(r"(\d+)\.(\d+)", version)
    if numbers is None or not OLDEST <= (int(numbers[1]), int(numbers[2])) <= NEWEST:
        logger.warning_once("p2pkv: tested with vLLM %s, and not with %s; continuing anyway", SUPPORTED, version)
