"""A connector's link to its node's agent, and what it reports. Nothing here imports an engine or PyTorch.

* ``options`` parses connector options, and ``reconnect`` keeps a connection across the agent's restarts.
* ``store`` stores and loads KV blocks in host memory. ``deletions`` follows the cell's deletions.
* ``checks`` says why an engine cannot share, and ``notice`` tells the agent.
* ``saved_reports``, ``prefill_rate`` and ``verify_reports`` measure what the cache saves.
* ``agent_metric`` and ``adapter_publisher`` tell routers an engine's agent and adapters.
"""
