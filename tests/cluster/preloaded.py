"""What :mod:`tests.cluster.forked` imports once for all agents."""

import gc
import importlib

for name in "p2pkv.cli.app", "p2pkv.cli.agent", "p2pkv.agent.daemon", "p2pkv.agent.http", "uvloop":
    importlib.import_module(name)
gc.freeze()  # or each child's first collection copies every page
