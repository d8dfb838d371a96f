"""Runs coroutines in virtual time."""

import functools

from p2pkv_benchmarks.sim import virtual_time


def in_virtual_time(test):
    @functools.wraps(test)
    def run(*args, **kwargs):
        virtual_time.run(test(*args, **kwargs))

    return run
