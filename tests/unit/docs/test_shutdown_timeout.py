"""Every documented vLLM command has ``--shutdown-timeout``, without which a stop loses what only the GPUs hold."""

import re

import pytest
import yaml

from tests.unit.docs.fences import blocks
from tests.unit.docs.transfer_configs import ROOT

STARTS_VLLM = re.compile(r"\bvllm serve\b|-m (dynamo\.vllm|vllm\.entrypoints)")
HAS_TIMEOUT = re.compile(r"--shutdown-timeout[ =][1-9]")
PREDATES_THE_FLAG = {"aibrix.yaml"}
"""Examples for versions of vLLM of which some reject it."""


def commands_in_pages():
    for page in [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.md")]:
        for block in blocks(page):
            for line in block.commands().replace("\\\n", " ").splitlines():
                yield f"{page.name}:{block.line}", line


def container_commands(node):
    if isinstance(node, dict):
        if "image" in node:
            yield " ".join(map(str, [*node.get("command", ()), *node.get("args", ())]))
        node = list(node.values())
    if isinstance(node, list):
        for child in node:
            yield from container_commands(child)


def commands_in_examples():
    for path in (ROOT / "examples" / "kubernetes").glob("*.yaml"):
        if path.name not in PREDATES_THE_FLAG:
            for command in container_commands(list(yaml.safe_load_all(path.read_text()))):
                yield path.name, command


@pytest.mark.parametrize("find_commands", [commands_in_pages, commands_in_examples])
def test_every_vllm_command_has_a_shutdown_timeout(find_commands):
    commands = [(place, command) for place, command in find_commands() if STARTS_VLLM.search(command)]
    assert len(commands) >= 5
    assert [place for place, command in commands if not HAS_TIMEOUT.search(command)] == []
