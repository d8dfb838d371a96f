"""Starts agents on this machine, for the self-test, the conformance kit, the benchmarks and the tests.

* ``child`` runs a process, ``procfs`` inspects it, and ``ports`` finds ports for it.
* ``agent`` starts an agent. Every setting has its default unless the caller passes another value.
* ``metrics`` and ``queries`` send requests to those processes. ``progress`` reports long steps.
* ``tiny_model`` generates a model for engines.
"""
