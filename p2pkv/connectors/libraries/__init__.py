"""What the connectors for LMCache and AIBrix need from the engine that runs their library.

* ``identity`` identifies that engine's model, and rejects the settings that a library's keys omit.
* ``requests`` adds to the keys what they omit of a vLLM request.
"""
