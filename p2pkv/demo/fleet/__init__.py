"""Runs the fleets that ``p2pkv bench fleet`` compares on this machine, with each node in a network namespace."""
