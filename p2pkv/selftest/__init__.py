"""The hardware self-test behind ``p2pkv doctor --gpu`` (``docs/gpu.md``).

It imitates a tensor-parallel engine. ``run`` plays the scheduler and imports neither PyTorch nor NumPy. ``ranks``
starts one ``rank`` process for each GPU, which plays a worker on the ``memory`` of its device. ``messages`` defines
what they exchange, and ``agents`` starts temporary agents. This package measures; ``p2pkv.cli.checks.gpu`` judges.
"""
