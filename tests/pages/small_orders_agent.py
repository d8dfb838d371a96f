"""``p2pkv agent``, whose copy commands have one page each."""

import sys

from p2pkv.agent.hbm import saves
from p2pkv.cli import main

if __name__ == "__main__":
    saves.ORDER_BYTES = 1
    main(["agent", *sys.argv[1:]])
