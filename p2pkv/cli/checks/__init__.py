"""The checks of ``p2pkv doctor``. Each check is a small function that returns a :class:`.base.Check`.

The ``needed`` module lists the checks that the agent also runs at startup. The ``host``, ``memory``, ``network``,
``transport`` and ``gpu`` modules group the checks by subject. The checks take the ``/proc`` and ``/sys`` paths and the
resource limits as parameters, so that tests can simulate another host.

``local`` lists all host checks. If an agent runs, ``in_agent`` runs them there, and ``running`` builds the report.
"""
