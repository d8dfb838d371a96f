"""Starts agents and vLLM replicas on this machine, for the demo, benchmarks, self-test, conformance kit and tests.

* ``child`` runs a process, ``procfs`` inspects it, and ``ports`` finds ports for it.
* ``agent`` starts an agent. Every setting has its default unless the caller passes another value.
* ``cluster`` runs agents with vLLM replicas, which ``engine`` configures. ``model`` and ``tiny_model`` supply a model.
* ``metrics``, ``queries`` and ``completions`` send requests to those processes. ``progress`` reports long steps.
"""
