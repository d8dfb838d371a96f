"""With both of NIXL's builds installed, a worker loads the one that vLLM will import."""

import importlib.util
import subprocess
import sys

import pytest

PROGRAM = """
import importlib, os, sys, types
torch = sys.modules["torch"] = types.ModuleType("torch")
torch.version, torch.Tensor = types.SimpleNamespace(cuda=sys.argv[1] or None), type("Tensor", (), {})
from p2pkv.transport.nixl.worker import load_nixl
ours = load_nixl()
print(ours.__name__, importlib.import_module("nixl._api").nixl_agent is ours.nixl_agent, flush=True)
os._exit(0)
"""


@pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("nixl", "nixl_cu12", "nixl_cu13"))), reason="needs both builds"
)
@pytest.mark.parametrize(("cuda", "build"), [("13.0", "nixl_cu13"), ("12.8", "nixl_cu12"), ("", "nixl_cu13")])
def test_vllm_can_import_nixl_after_p2pkv(cuda, build):
    child = subprocess.run(
        [sys.executable, "-c", PROGRAM, cuda], capture_output=True, text=True, timeout=120, check=False
    )
    assert child.stdout.split()[-2:] == [build, "True"], child.stderr
