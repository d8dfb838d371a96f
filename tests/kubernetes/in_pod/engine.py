"""A stand-in for an engine: one long-lived client that moves 1 MiB blocks on ``GET /ACTION/NAME/COUNT``.

Each action returns the names of the blocks for which it succeeded, and fails on a wrong byte.
"""

import functools
import hashlib
import http.server
import json
import traceback

from p2pkv.client import AgentClient, Layout
from p2pkv.errors import AgentUnavailable

BLOCK_BYTES, PROMPT_BLOCKS, DEADLINE_MS = 1 << 20, 8, 30_000
buffers = [bytearray(BLOCK_BYTES) for _ in range(PROMPT_BLOCKS)]
holds = {}


@functools.cache
def cache():
    layout = Layout(model="test", revision="1", kv_dtype="float16", block_tokens=256, block_bytes=BLOCK_BYTES)
    return AgentClient().open(layout, deadline_ms=DEADLINE_MS)


def content(key):
    return key * (BLOCK_BYTES // len(key))


def put(keys):
    return cache().put(keys, [content(key) for key in keys], deadline_ms=DEADLINE_MS)


def get(keys):
    found = cache().get_into(keys, buffers[: len(keys)], deadline_ms=DEADLINE_MS)
    assert all(buffers[n] == content(key) for n, key in enumerate(keys) if found[n]), "wrong bytes"
    return found


def get_local(keys):
    """Read only this node's blocks, because a fetch into a full arena evicts others."""
    places = cache().match(keys, deadline_ms=DEADLINE_MS).present
    return [place == "local" and get([key])[0] for key, place in zip(keys, places, strict=True)]


def hold(keys):
    holds[keys[0]] = cache().hold(keys, deadline_ms=DEADLINE_MS)
    return [block is not None for block in holds[keys[0]].blocks]


def release(keys):
    with holds.pop(keys[0]) as held:
        return [bytes(block) == content(key) for key, block in zip(keys, held.blocks, strict=True)]


def ping(keys):
    try:
        cache().delete(keys, deadline_ms=DEADLINE_MS)  # unlike a lookup, this raises without an agent
    except AgentUnavailable:
        return [False] * len(keys)
    return [True] * len(keys)


ACTIONS = {action.__name__: action for action in (put, get, get_local, hold, release, ping)}


def run(action, name, count):
    for first in range(0, int(count), PROMPT_BLOCKS):
        names = [f"{name}-{first + n}" for n in range(PROMPT_BLOCKS)]
        results = ACTIONS[action]([hashlib.sha256(each.encode()).digest() for each in names])
        yield from (each for each, ok in zip(names, results, strict=True) if ok)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            response = {"blocks": list(run(*self.path.split("/")[1:]))}
        except Exception:
            response = {"error": traceback.format_exc()}
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())


http.server.HTTPServer(("", 8000), Handler).serve_forever()
