"""``p2pkv bench pool``: what sharing memory between nodes costs, measured on real agents.

:mod:`.workload` plays conversations on a cell. :mod:`.cost` measures traffic and load latency, :mod:`.saturated`
does so on a full link, :mod:`.soak` injects faults, and :mod:`.run` combines them into one report.
"""
