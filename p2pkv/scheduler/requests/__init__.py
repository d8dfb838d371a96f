"""Parses inference requests: their route, body and tokens."""
