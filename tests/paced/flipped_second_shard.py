"""Imported by a fork server, this makes ``P2PKVConnector`` flip a bit of each load on an engine's second host."""

import sys

from p2pkv.connectors.vllm.paged.worker import WorkerSide

_load = WorkerSide._load


def _faulty_load(worker, job, *arguments):
    loaded = _load(worker, job, *arguments)
    if "--headless" in sys.argv:
        (layer,) = worker._tensors.values()
        layer.numpy()[job.pages[0]].view("u1").flat[1_000] ^= 1
    return loaded


WorkerSide._load = _faulty_load
