"""The fleet benchmark's capacity scenarios: how many sessions a system serves within a latency objective.

``users`` draws sessions from a ``profile``, and ``load`` sends them to a fleet, which gives one point.
``search`` chooses the next point, and ``run`` measures a sweep of them, timed by ``regimes``. ``fit`` estimates the
capacity, for ``results`` and ``targets``.
"""
