"""Stand-ins for the kernel libraries of vLLM's images, so that the attention backends that recipes name can be chosen.

Import this before vLLM. Every name in these packages exists, and does nothing.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import os
import sys
from types import ModuleType
from typing import Any, Final
from unittest.mock import MagicMock

PACKAGES: Final = frozenset({"cutlass", "flashinfer", "quack", "tokenspeed_mla"})


class _StandIn(ModuleType):
    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        value = MagicMock(return_value=1) if name.endswith("_bytes") else MagicMock()
        setattr(self, name, value)
        return value


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if name.partition(".")[0] not in PACKAGES:
            return None
        return importlib.machinery.ModuleSpec(name, self, is_package=True)

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType:
        return _StandIn(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        pass


sys.meta_path.insert(0, _Finder())
os.environ["VLLM_HAS_FLASHINFER_CUBIN"] = "1"  # or vLLM would ask NVIDIA's server for kernels
os.environ["VLLM_KIMI_K3_GEMM_AR"] = os.environ["VLLM_ENABLE_GEMM_RS"] = "0"  # collectives that need NVIDIA's CuTe DSL
