"""Starts a real SGLang server on the CPU. Any Python can import this module, because SGLang runs in a child process.

``make test-conformance`` installs the environments. A server needs about 30 s to start, so mark its tests ``long``.
"""

import json
import os
import subprocess
import urllib.request
from pathlib import Path

from p2pkv.launch.child import Child
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import responds_ok

ROOT = Path(__file__).parents[3]
PYTHON = ROOT / ".venv-vllm/bin/python"
PACKAGES = {"0.5.23": [ROOT / ".venv-engines"], "1.0.1": [ROOT / ".venv-sglang", ROOT / ".venv-engines"]}
"""The folders that each supported version needs on ``PYTHONPATH``."""
NEWEST = "1.0.1"
TIMEOUT_S = 600

HICACHE = (
    "--enable-hierarchical-cache",
    "--hicache-storage-backend=dynamic",
    "--hicache-storage-backend-extra-config",
    '{"backend_name": "p2pkv", "module_path": "p2pkv.connectors.sglang", "class_name": "P2PKVStorage"}',
)
LINKER = (
    "--enable-unified-cache-external-linker",
    "--unified-cache-external-linker-backend=dynamic",
    "--unified-cache-external-linker-config",
    '{"linker": "P2PKVLinker", "linker_module_path": "p2pkv.connectors.sglang"}',
)
ON_CPU = (
    "--device cpu --dtype float32 --attention-backend torch_native --sampling-backend pytorch --grammar-backend none "
    "--page-size 64 --max-total-tokens 8192 --context-length 2048 --skip-server-warmup --sleep-on-idle "
    "--hicache-io-backend direct --hicache-mem-layout layer_first --hicache-storage-prefetch-policy wait_complete"
)
VARIABLES = {
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
}
_without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def is_installed(version=NEWEST):
    """Return whether this checkout can start a version of SGLang."""
    return PYTHON.exists() and all((folder / ".stamp").exists() for folder in PACKAGES[version])


def write_model(folder, kv_heads=2):
    """Write a random Llama of two layers with a tokenizer, and return its folder."""
    shape = ["--layers=2", "--hidden=256", "--intermediate=512", "--heads=4", f"--kv-heads={kv_heads}"]
    subprocess.run([PYTHON, "-m", "p2pkv.demo.tiny_model", folder, *shape], check=True, timeout=TIMEOUT_S)
    return folder


class SGLangServer(Child):
    """A server on a free loopback port. As a context manager, it kills the server on exit.

    Args:
        flags: further arguments, such as ``*LINKER``. They override those in ``ON_CPU``.
        socket: the agent's socket, if the flags select a connector.
        modules: further folders for ``PYTHONPATH``.
    """

    def __init__(self, model, log, *flags, socket="", version=NEWEST, modules=(), env=None):
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        command = [PYTHON, "-m", "tests.conformance.replicas.sglang_on_cpu", "--model-path", model]
        command += ["--host=127.0.0.1", f"--port={port}", *ON_CPU.split(), *flags]
        variables = VARIABLES | {
            "P2PKV_SOCKET": str(socket),
            "PYTHONPATH": os.pathsep.join(map(str, [*PACKAGES[version], ROOT, *modules])),
            "PATH": os.pathsep.join([os.environ["PATH"], str(ROOT / ".venv/bin")]),  # SGLang compiles with ninja
        }
        # The watchdog ends SGLang's subprocesses too if the test run is killed.
        super().__init__(
            f"SGLang {version}", list(map(str, command)), log, variables | (env or {}), may_be_stopped=True
        )

    def __exit__(self, *_):
        self.kill()

    def ready(self):
        """Wait until the server accepts requests, and return it."""
        self.wait_until(lambda: responds_ok(f"{self.url}/model_info"), TIMEOUT_S)
        return self

    def post(self, route, *, key=None, **body):
        """Send a JSON request, and return the response's body as text."""
        headers = {"Content-Type": "application/json"}
        if key:
            headers["Authorization"] = f"Bearer {key}"
        request = urllib.request.Request(self.url + route, json.dumps(body).encode(), headers)
        with _without_proxy.open(request, timeout=TIMEOUT_S) as response:
            return response.read().decode()

    def generate(self, prompt, new_tokens=8, **fields):
        """Complete a list of tokens greedily. Return the new tokens and the response's ``meta_info``."""
        sampling = {"temperature": 0, "max_new_tokens": new_tokens, "ignore_eos": True}
        answer = json.loads(self.post("/generate", input_ids=prompt, sampling_params=sampling, **fields))
        return answer["output_ids"], answer["meta_info"]
