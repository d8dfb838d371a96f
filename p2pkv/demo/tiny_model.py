"""``python -m p2pkv.demo.tiny_model OUT``: generate the demo's model. See :mod:`p2pkv.launch.tiny_model`."""

from p2pkv.launch.tiny_model import main

if __name__ == "__main__":
    main()
