"""Modules that the fork server of :mod:`tests.cluster.forked` imports once for all agents."""

import gc
import importlib

for name in "p2pkv.cli.app", "p2pkv.cli.agent", "p2pkv.agent.daemon", "p2pkv.agent.http.app", "uvloop":
    importlib.import_module(name)
gc.freeze()  # otherwise each child's first garbage collection copies every page
