"""The sources and sanitizers with which the store's core is compiled."""

from __future__ import annotations

from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CORE = ROOT / "p2pkv" / "store" / "core"
SOURCES = [HERE / "store_threads.cpp", *sorted(CORE.glob("*.cpp")), ROOT / "p2pkv/index/core/index_key.cpp"]
INCLUDE = [f"-I{CORE}", f"-I{ROOT / 'third_party' / 'xxhash'}"]
SANITIZERS = ("thread", "address,undefined")
