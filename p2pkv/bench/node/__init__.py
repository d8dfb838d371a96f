"""``p2pkv bench node``: the time that one turn of a long chat takes on the agents' event loops and in vLLM's scheduler.

``run`` lists the cases and the targets, ``turns`` measures the agents, and ``scheduler_thread`` measures the connector.
"""
