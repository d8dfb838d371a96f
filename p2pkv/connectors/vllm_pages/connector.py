"""Re-exports ``P2PKVConnector`` at the module path used by p2pkv 1.0.0, for backward compatibility."""

from p2pkv.connectors.vllm.paged.connector import P2PKVConnector

__all__ = ["P2PKVConnector"]
