"""The commands that this package adds to ``p2pkv``. ``pyproject.toml`` declares them as entry points."""
