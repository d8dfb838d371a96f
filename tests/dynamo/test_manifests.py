"""``p2pkv connect`` on the manifests that Dynamo's wheel ships."""

import pytest
import yaml

from tests.dynamo.commands import run
from tests.dynamo.stack import OVERLAY

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("new_stack")]

TEMPLATES = OVERLAY / "packages/dynamo/profiler/templates/dgd"


@pytest.mark.parametrize(
    ("name", "changed"),
    [
        ("vllm/agg", {"worker"}),
        ("vllm/disagg", {"prefill", "decode"}),
        ("sglang/agg", {"decode"}),
        ("sglang/disagg", {"prefill"}),
    ],
)
def test_only_workers_change_and_only_once(name, changed):
    original = (TEMPLATES / f"{name}.yaml").read_text()
    once = run("connect", "-", "--image", "p2pkv", stdin=original).stdout
    before, after = (yaml.safe_load(text)["spec"]["components"] for text in (original, once))
    assert {component["name"] for component in after if component not in before} == changed
    assert run("connect", "-", "--image", "p2pkv", stdin=once).stdout == once
