"""Keeps the memory tier across restarts of the agent. See ``docs/restarts.md``.

:mod:`.adoption` takes over the keeper's memory, unless :mod:`.runs` finds a reason for a cold start. Components record
their own state in a :mod:`.journal`.
"""
