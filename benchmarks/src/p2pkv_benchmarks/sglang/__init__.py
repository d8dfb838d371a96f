"""``p2pkv bench fetch --rival sglang``: p2pkv's and Mooncake's connectors under SGLang's own cache classes.

:mod:`.run` starts the stores and measures. The replicas (:mod:`.replica`) run in SGLang's environment, as forks of one
process (:mod:`.fork_server`), because SGLang takes long to import.
"""
