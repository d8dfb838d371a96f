"""Simulations under virtual time. The ``cell`` module implements ``p2pkv sim``."""
