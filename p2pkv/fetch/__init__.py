"""Fetches KV blocks from remote sources. This package selects the sources, decides how many blocks to fetch, and fails
over when a source fails.

A *fetch* reads a set of KV blocks from any number of sources. A *pull* is one block request to one source.

* Executing fetches: :mod:`.fetcher` (entry point), :mod:`.request` (one fetch), :mod:`.single_flight`,
  :mod:`.pull`, :mod:`.stalls`, :mod:`.admission`.
* Planning fetches: :mod:`.plan`, :mod:`.schedule` (replanning during a fetch), :mod:`.cost_model` (whether to fetch or
  recompute), :mod:`.link_loads`, :mod:`.utilization`.
* Tracking the health and speed of sources: :mod:`.health`, :mod:`.estimates`, :mod:`.estimates_file`, :mod:`.breaker`,
  :mod:`.exclusions`.
* Interfaces and counters: :mod:`.context`, :mod:`.destination`, :mod:`.stats`.
"""
