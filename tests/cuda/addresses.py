"""Addresses for tests of the CUDA stand-in."""

UNMAPPED = 1 << 44
