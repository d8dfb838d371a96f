"""Simulated devices, which take the time that the hardware would, but move no bytes.

Each replaces the library or system call below p2pkv, so that p2pkv's own threads, windows and timers run unchanged.
They are installed only in the processes of ``p2pkv bench node``.
"""
