"""Ranks the engines for a request by predicted TTFT."""
