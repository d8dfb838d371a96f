"""The agent's Prometheus metrics. :mod:`.collector` renders all metrics, and :mod:`.blocks` defines the data path
metrics.
"""
