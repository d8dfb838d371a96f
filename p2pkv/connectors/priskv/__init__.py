"""PrisKV's Python API, backed by p2pkv (``docs/other-engines.md``): ``import p2pkv.connectors.priskv as priskv``."""

from p2pkv.connectors.priskv.priskv_client import MemoryRegion, PriskvClient
from p2pkv.connectors.priskv.values import PRISKV_KEY_MAX_TIMEOUT, PRISKV_STATUS, SGL

__all__ = ["PRISKV_KEY_MAX_TIMEOUT", "PRISKV_STATUS", "SGL", "MemoryRegion", "PriskvClient"]
