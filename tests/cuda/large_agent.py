"""``p2pkv agent`` on a host that claims 4 TiB of free memory. Untouched pages of the arena cost nothing."""

import sys

import msgspec

from p2pkv.store import arena, memory

if __name__ == "__main__":
    plenty = msgspec.structs.replace(memory.available_memory(), bytes=4 << 40)
    memory.available_memory = arena.available_memory = lambda *root: plenty
    from p2pkv.cli import main

    main(["agent", *sys.argv[1:]])
