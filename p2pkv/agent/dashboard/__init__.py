"""The read-only web dashboard. It shows per-node statistics, this node's cache hits over the last hour, and the most
frequently requested prompt prefixes.

:mod:`.pages` serves the files in ``static/``. :mod:`.view` builds the ``/v1/cell`` response, and :mod:`.types` defines
its schema. :mod:`.prefixes` counts prefix lookups. Peers are polled for statistics only while a dashboard client is
requesting data.
"""
