"""An L2 connector for AIBrix's KVCache offloading (``docs/other-engines.md``). Importing this package registers the
backend ``P2PKV``.

``connector`` is the backend. ``checks`` and ``requests`` keep AIBrix's vLLM workers from using wrong KV.
"""

from p2pkv.connectors.aibrix.connector import Options, P2PKVConnector

__all__ = ["Options", "P2PKVConnector"]
