"""The parts of ``p2pkv connect``.

``documents`` reads and writes manifests, and ``workloads`` finds the engines in them. ``command_lines`` enables an
engine's connector, ``pods`` gives it the agent's socket and the package, and ``restricted`` applies Pod Security.
"""
