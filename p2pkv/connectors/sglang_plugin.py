"""The ``sglang.srt.plugins`` entry point, which SGLang calls in each of its processes if p2pkv is installed.

It is outside the ``sglang`` package, so that an engine without p2pkv does not import the connectors.
"""

from __future__ import annotations

import functools
import logging
from typing import Any, Final

BACKEND_ARGUMENTS: Final = ("hicache_storage_backend", "unified_cache_external_linker_backend")


@functools.cache
def register() -> None:
    """Make SGLang's launcher record the model's files before it starts the processes that load them."""
    from sglang.srt.server_args import ServerArgs

    check = ServerArgs.check_server_args

    @functools.wraps(check)
    def check_and_record(server_args: Any, *arguments: Any, **named: Any) -> Any:
        result = check(server_args, *arguments, **named)
        may_use_p2pkv = any(getattr(server_args, name, None) == "dynamic" for name in BACKEND_ARGUMENTS)
        if may_use_p2pkv:
            _record(server_args)
        return result

    ServerArgs.check_server_args = check_and_record


def _record(server_args: Any) -> None:
    try:
        from p2pkv.connectors.sglang.loaded_files import keep_record

        keep_record(server_args)
    except Exception as error:  # a changed SGLang may raise any type, and the engine must still start
        log = logging.getLogger("p2pkv.connectors")
        log.warning("p2pkv: cannot record the model's files before SGLang reads them: %r", error)
