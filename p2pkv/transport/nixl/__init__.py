"""The NIXL transport, which runs NIXL in a supervised child process.

In the agent, :mod:`.transport` implements pulls, :mod:`.reads` splits them into transfers, and :mod:`.supervisor`
manages the child. :mod:`.worker` is the child process, and :mod:`.messages` defines the protocol between the two.
"""
