"""Entry point for ``python -m p2pkv.cli``, equivalent to the ``p2pkv`` command."""

from p2pkv.cli import main

main()
