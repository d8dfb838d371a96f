"""The parts of ``p2pkv verify``.

``run`` sends the requests through ``engine``. ``probes`` builds the prompt and judges a hit's log probabilities, and
``causes`` explains a miss; neither performs I/O.
"""
