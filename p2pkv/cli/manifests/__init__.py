"""The parts of ``p2pkv connect``.

``documents`` reads and writes manifests, and ``workloads`` finds the engines in them, with ``dynamo`` and ``kserve``
for custom resources. ``shell`` predicts what a container runs. ``command_lines`` and ``transfer_configs`` enable an
engine's connector, ``sglang`` chooses SGLang's, and ``quoting`` spells their changes. ``pods`` gives the engine the
agent's socket and the package, and ``restricted`` applies Pod Security.
"""
