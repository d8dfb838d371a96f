"""Imports SGLang once, and forks a process for each replica. Runs in SGLang's environment.

Each input line is ``[replica, method, arguments]`` in JSON, and each output line is ``[error, result]``. The method
``start`` forks the replica, and ``stop`` kills it. The others are those of ``replica.Replica``.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import socket
import sys
import traceback
from array import array
from typing import Any, Final, NoReturn

import msgspec

from p2pkv_benchmarks.harness.child import requests
from p2pkv_benchmarks.harness.netns import inside
from p2pkv_benchmarks.sglang.cases import PoolLayout, Store, System

LAZY_MODULES: Final = (
    "sglang.srt.mem_cache.kv_cache_configurator",
    "sglang.srt.mem_cache.unified_radix_cache",
    "sglang.srt.mem_cache.hybrid_cache.hybrid_pool_assembler",
    "sglang.srt.mem_cache.storage.mooncake_store.mooncake_direct_linker",
    "p2pkv.connectors.sglang.hicache",
    "p2pkv.connectors.sglang.linker",
)
"""Modules that every replica would otherwise import again."""


def _import_replica() -> Any:
    """Import SGLang, and return the replica's class."""
    modules: dict[str, Any] = sys.modules
    modules["vllm"] = None  # or SGLang takes kernels from it
    importlib.import_module("p2pkv_benchmarks.sglang.on_cpu")
    import torch
    from sglang.srt.mem_cache.utils import get_hash_str

    from p2pkv_benchmarks.sglang.replica import Replica

    for module in LAZY_MODULES:
        importlib.import_module(module)
    torch.set_num_threads(1)  # as in SGLang's GPU workers
    get_hash_str(array("q", [0]))  # the first call compiles it
    return Replica


def _serve(replica_class: Any, connection: socket.socket) -> NoReturn:
    """Answer the requests to one replica, in its own process."""
    replica: Any = None
    with contextlib.ExitStack() as exits, connection.makefile("rb") as lines:
        for line in lines:
            _, method, arguments = msgspec.json.decode(line)
            try:
                if method == "start":
                    namespace, system, layout, *rest = arguments
                    if namespace:
                        exits.enter_context(inside(namespace))
                    replica = replica_class(System(system), PoolLayout(layout), *rest)
                    reply = ["", replica.sizes()]
                elif method == "attach":
                    reply = ["", replica.attach(Store(**arguments[0]))]
                else:
                    reply = ["", getattr(replica, method)(*arguments)]
            except Exception:  # the benchmark reports it
                reply = [traceback.format_exc(), None]
            connection.sendall(msgspec.json.encode(reply) + b"\n")
    os._exit(0)


def main(log_path: str) -> None:
    """Route requests to the replicas until standard input closes. All other output goes to the log."""
    replies = os.fdopen(os.dup(1), "wb", buffering=0)
    log = os.open(log_path, os.O_WRONLY | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    replica_class = _import_replica()
    replies.write(b'["", null]\n')
    replicas: dict[str, tuple[int, socket.socket]] = {}
    for line in requests():
        name, method, _ = msgspec.json.decode(line)
        if method == "start":
            ours, theirs = socket.socketpair()
            pid = os.fork()
            if not pid:
                ours.close()
                replies.close()
                _serve(replica_class, theirs)
            theirs.close()
            replicas[name] = (pid, ours)
        pid, connection = replicas[name]
        if method == "stop":
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            connection.close()
            replies.write(b'["", null]\n')
            continue
        connection.sendall(line.encode() + b"\n")
        with connection.makefile("rb") as lines:
            replies.write(lines.readline() or b'["the process exited", null]\n')
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1])
