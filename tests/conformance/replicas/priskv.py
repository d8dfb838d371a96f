import ctypes

from p2pkv.connectors import priskv
from p2pkv.connectors.link.store import count_leading
from p2pkv.testing import BLOCK_BYTES
from tests.conformance.replicas.common import hashes, options, variables


class PrisKV:
    def __init__(self, setup):
        with variables("PRISKV_P2PKV_", options(setup)):
            self.client = priskv.PriskvClient("priskv.invalid", 6379, "")
        self.close, self.dtype = self.client.close, setup.dtype
        self.memory = (ctypes.c_char * BLOCK_BYTES * 16)()
        handle = self.client.reg_memory(ctypes.addressof(self.memory), ctypes.sizeof(self.memory))
        self.sgls = [priskv.SGL(ctypes.addressof(row), BLOCK_BYTES, handle) for row in self.memory]

    def prefill(self, prompt):
        keys = [f"{self.dtype}/{key.hex()}" for key in hashes(prompt)]  # values have no type
        ctypes.memset(self.memory, 0, ctypes.sizeof(self.memory))
        hits = count_leading(code == 0 for code in self.client.mget(keys, self.sgls[: len(keys)], [0] * len(keys))[1])
        for at in range(hits, len(keys)):
            self.memory[at].raw = prompt.blocks[at]
        self.client.mset(keys[hits:], self.sgls[hits : len(keys)])
        return [row.raw for row in self.memory[:hits]]
