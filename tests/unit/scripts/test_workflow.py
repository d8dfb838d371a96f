"""The GitHub workflow runs the same stages as ``.ci/run``."""

import re
from pathlib import Path

import yaml

from scripts import select_stages

ROOT = Path(__file__).parents[3]
INSTALLATIONS = {"tools", "setup", "servers", "nixl", "vllm", "vllm-newest", "more-engines", "cuda-libs"}


def script_stages(name="STAGES"):
    return re.search(rf"^{name}=\((.*)\)$", (ROOT / ".ci/run").read_text(), re.MULTILINE)[1].split()


def jobs():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    return workflow["jobs"]["stages"]["strategy"]["matrix"]["include"]


def test_workflow_runs_every_stage_on_x86_and_repeats_only_installations():
    stages = [stage for job in jobs() if "runner" not in job for stage in job["stages"].split()]
    assert set(stages) == set(script_stages())
    assert {stage for stage in stages if stages.count(stage) > 1} <= INSTALLATIONS


def test_each_job_waits_for_one_of_its_stages_and_installs_what_that_needs():
    for job in jobs():
        needed = {job["when"], *select_stages.INSTALLATIONS.get(job["when"], "").split()}
        assert needed <= set(job["stages"].split())


def test_each_job_sets_up_and_keeps_the_scripts_order():
    order = script_stages() + script_stages("LONG")
    for job in (each["stages"].split() for each in jobs()):
        assert job[:2] == ["tools", "setup"]
        assert job == sorted(job, key=order.index)
        assert "optional" not in job or "test" in job  # it runs the tests that "test" skipped
