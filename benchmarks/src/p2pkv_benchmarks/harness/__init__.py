"""Shared parts of the benchmarks: processes, hosts, traces and reports."""
