"""Collects statistics and diagnostics from the cluster's nodes. Both the agent and the router use this package.

* :mod:`.cluster_stats`: polls the peers for their node statistics.
* :mod:`.examiner`: asks the peers for their diagnostics, and tests the network path to each peer.
* :mod:`.findings`: defines the data type that describes a problem to operators.
* :mod:`.miss_summary`, :mod:`.miss_advice`: add up the computed tokens by cause, and say what to do about them.
"""
