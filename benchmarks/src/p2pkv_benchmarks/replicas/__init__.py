"""Runs real vLLM replicas on this machine, for the demo, the benchmarks and the tests.

* ``cluster`` runs agents with replicas, which ``engine`` configures.
* ``model`` supplies a model, and ``completions`` sends requests.
"""
