"""Others' systems beside ours, for ``--rival``: each in processes of its own, and asked in turn with everything else.

A rival is a file ``rival_NAME.py``, which is its processes' program, and an entry of :data:`RIVALS`. Its wheel is
imported in its processes only, and nothing else of the project needs it: ``make bench-rivals`` installs the versions
that this was written for. What a rival's program says and is asked is in :mod:`p2pkv.bench.rival_child`.
"""

from __future__ import annotations

import importlib.util
import shutil
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from p2pkv.bench import rival_kvcr, rival_lmcache, rival_mooncake, rival_peercache, rival_vllm
from p2pkv.bench.rival_child import first_line
from p2pkv.bench.rival_pair import Rival
from p2pkv.errors import InvalidArgument, Unavailable

HINT: Final = "`make rivals`, or `pip install --no-deps -r requirements/rivals.txt` beside p2pkv."
RIVALS: Final[Mapping[str, Rival]] = {
    rival.name: rival
    for rival in (rival_mooncake.RIVAL, rival_peercache.RIVAL, rival_kvcr.RIVAL, rival_lmcache.RIVAL, rival_vllm.RIVAL)
}


def choose(names: Sequence[str], transports: Sequence[str]) -> list[Rival]:
    """The rivals to measure, each seen to run here.

    Raises:
        InvalidArgument: no such rival, or the transport beside which it is measured is not.
        Unavailable: it is not installed, or its wheel cannot be loaded on this host.
    """
    chosen = []
    for name in dict.fromkeys(names):
        if name not in RIVALS:
            raise InvalidArgument("unknown rival", rival=name, hint=f"There are {', '.join(RIVALS)}.")
        rival = RIVALS[name]
        if not (
            importlib.util.find_spec(rival.package) if rival.python == sys.executable else shutil.which(rival.python)
        ):
            raise Unavailable("the rival is not installed", rival=name, hint=rival.needs if rival.engine else HINT)
        if rival.transport not in transports:
            hint = f"It is measured beside {rival.transport}: --transport {rival.transport}."
            raise InvalidArgument("the rival's transport is not measured", rival=name, hint=hint)
        with rival.child("probe") as child:
            first_line(name, child, rival.needs)
        chosen.append(rival)
    return chosen
