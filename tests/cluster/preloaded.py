"""Modules that the fork server of :mod:`tests.cluster.forked` imports once for all its processes."""

import contextlib
import gc
import importlib

MODULES = """
p2pkv.cli.app p2pkv.cli.agent p2pkv.agent.daemon p2pkv.agent.http.app uvloop anyio._backends._asyncio pydantic.v1
p2pkv.cli.router p2pkv.scheduler.server.proxy p2pkv.scheduler.engines.client p2pkv.scheduler.routing.observer
"""

for name in MODULES.split():
    with contextlib.suppress(ImportError):  # the command that needs the module reports it
        importlib.import_module(name)
gc.freeze()  # otherwise each child's first garbage collection copies every page
