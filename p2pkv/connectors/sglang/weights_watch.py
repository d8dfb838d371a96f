"""Detects when SGLang's weights stop being those that it has loaded.

SGLang neither notifies storage backends of that nor changes its cache keys afterwards, so its methods are patched.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any, Final

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.sglang.arguments import SUPPORTED, current_arguments

READING_CHECKS: Final = ("snapshot", "compare", "checksum")
"""The actions of ``/weights_checker`` that leave the weights unchanged."""


def _on_update(*_: Any, **__: Any) -> str:
    return "the weights were updated in place"


def _on_resume(manager: Any, *_: Any, **__: Any) -> str:
    arguments = current_arguments()
    discards_weights = arguments["enable_memory_saver"] and not arguments["enable_weights_cpu_backup"]
    if discards_weights and "weights" in manager.offload_tags:
        return "the weights were released without --enable-weights-cpu-backup"
    return ""


def _on_check(manager: Any, recv_req: Any) -> str:
    return "" if recv_req.action in READING_CHECKS else "/weights_checker may have overwritten the weights"


_MANAGER: Final = ("managers.scheduler_components", "SchedulerWeightUpdaterManager")
METHODS: Final[tuple[tuple[str, str, str, Callable[..., str]], ...]] = (
    (*_MANAGER, "_observe_weight_load", _on_update),
    (*_MANAGER, "resume_memory_occupation", _on_resume),
    (*_MANAGER, "check_weights", _on_check),
    ("model_executor.model_runner_components", "WeightUpdater", "begin_weight_update", _on_update),  # by RDMA
)
"""The methods that may change the weights. The function returns how a call does so, or "" if it does not."""


def watch_weights(on_change: Callable[[str], None]) -> None:
    """Call ``on_change`` with the cause before SGLang changes its weights. Idempotent.

    Raises:
        CheckFailed: this SGLang lacks one of the methods.
    """
    for package, class_name, method, cause_of in METHODS:
        owner = getattr(sys.modules.get(f"sglang.srt.{package}.weight_updater"), class_name, None)
        if hasattr(owner, method):
            _hook(owner, method, cause_of, on_change)
        elif "sglang.srt.managers.scheduler" in sys.modules:
            detail = f"p2pkv cannot detect weight updates in this SGLang. Run SGLang {SUPPORTED}."
            raise CheckFailed("weights_unknown", detail)


@functools.cache
def _hook(owner: type, method: str, cause_of: Callable[..., str], on_change: Callable[[str], None]) -> None:
    original: Callable[..., Any] = getattr(owner, method)

    @functools.wraps(original)
    def hooked(*arguments: Any, **named: Any) -> Any:
        cause = cause_of(*arguments, **named)
        if cause:
            on_change(cause)
        return original(*arguments, **named)

    setattr(owner, method, hooked)
