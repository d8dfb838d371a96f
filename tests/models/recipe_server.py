"""Imports vLLM once for the simulated GPU, and forks for each run. Requests and findings are lines of JSON."""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import signal
import sys
import traceback
from pathlib import Path
from typing import Any, Final

from tests.models import kernels  # noqa: F401 (before vLLM)

# isort: split
from tests.models import gpus  # noqa: F401

# isort: split
from p2pkv.connectors.vllm.common.name_check import check_private_names
from tests.models.recipe_run import Run
from tests.models.recipes import RUNS

RUN_S_MAX: Final = 240

_seen_modules: set[str] = set()


def _run(key: str, folder: Path, socket: str, http_port: int) -> None:
    signal.alarm(RUN_S_MAX)
    run = Run(RUNS[key], folder, socket, http_port)
    try:
        run.run()
    except BaseException:
        run.findings["error"] = traceback.format_exc()
    (folder / "findings.json").write_text(json.dumps([run.findings, list(sys.modules)]))


def _fork(key: str, folder: Path, socket: str, http_port: int) -> dict[str, Any]:
    gc.freeze()  # each replica makes enough objects to set off collections of all that vLLM has imported
    child = os.fork()
    if child == 0:
        try:
            _run(key, folder, socket, http_port)
        finally:
            os._exit(0)
    _, status = os.waitpid(child, 0)
    if status:
        return {"error": f"the run ended with {os.waitstatus_to_exitcode(status)}"}
    findings, modules = json.loads((folder / "findings.json").read_text())
    new_modules = [name for name in modules if name not in _seen_modules]
    _seen_modules.update(modules)
    for name in new_modules:  # later runs need most of them too
        if name.startswith(("vllm.", "transformers.", "torch.")):
            with contextlib.suppress(Exception):  # some import only while a model is being built
                importlib.import_module(name)
    return findings


def main() -> None:
    check_private_names("paged")  # parses much of vLLM, once
    with open(int(sys.argv[1]), "w", buffering=1) as responses:
        for line in sys.stdin:
            key, folder, socket, http_port = json.loads(line)
            print(json.dumps(_fork(key, Path(folder), socket, http_port)), file=responses)


if __name__ == "__main__":
    main()
