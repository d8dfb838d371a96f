"""``p2pkv doctor --gpu``: interpretation of simulated hardware measurements, and option validation."""

from __future__ import annotations

import msgspec
import pytest

from p2pkv.cli import main
from p2pkv.cli.checks.base import Status
from p2pkv.cli.checks.gpu import findings
from p2pkv.selftest import traffic
from p2pkv.selftest.messages import Allocated, Environment, Registration, Summary
from p2pkv.selftest.run import AgentInfo, Results, Transfer, plan_groups

ARENA = 512 << 30


def transfer(route, gb_per_s=40.0, **more):
    return Transfer(route=route, layers=80, page_bytes=8192, bytes=1, gb_per_s=gb_per_s, copy_gb_per_s=52.0, **more)


REGISTERED = Registration(True, ARENA, 60.0, 0.004)
HEALTHY = Results(
    environment=Environment("2.14.0", "13.0", "0.35.0", 2),
    gpus=[0, 1],
    devices=[Allocated("H200", "nixl-cu13 1.5.2", "")] * 2,
    agent=AgentInfo("agent.sock", False, "0" * 16, ARENA, True),
    registrations=[REGISTERED] * 2,
    transfers=[transfer("scatter"), transfer("peer", transport="direct", received_bytes={"rdma mlx5_0:1": 1})],
    summaries=[Summary([], [])] * 2,
)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, {}),
        ({"summaries": [Summary([], []), Summary([0], [])]}, {"contexts": Status.FAIL}),
        ({"registrations": [REGISTERED, Registration(True, ARENA, 27.0, 27.0)]}, {"stall": Status.WARN}),
        ({"registrations": [REGISTERED, Registration(True, 0, 0.1, 0.0)]}, {"registration": Status.WARN}),
        ({"devices": [Allocated("H200", "nixl-cu12 1.5.2", "")] * 2}, {"nixl": Status.WARN}),
        ({"devices": [Allocated("H200", "", "No module named nixl_cu13")] * 2}, {"nixl": Status.WARN}),
        ({"transfers": [transfer("scatter", 5.3)]}, {"scatter": Status.WARN}),
        ({"transfers": [transfer("peer", transport="nixl")]}, {"peer": Status.WARN}),
        ({"transfers": [transfer("peer", transport="direct", received_bytes={"eth0": 1})]}, {"peer": Status.WARN}),
    ],
)
def test_each_fault_is_reported_by_its_own_check(changes, expected):
    checks = findings(msgspec.structs.replace(HEALTHY, **changes), rdma=True)
    assert {check.name: check.status for check in checks if check.status is not Status.OK} == expected


def test_the_ports_that_carried_a_transfer_are_found_by_their_counters(tmp_path):
    files = "infiniband/mlx5_3/ports/1/counters/port_rcv_data", "net/eth0/statistics/rx_bytes"
    readings = []
    for counts in ((100, 100), (100 + (1 << 18), 5_000)):
        for name, count in zip(files, counts, strict=True):
            (file := tmp_path / "class" / name).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{count}\n")
        readings.append(traffic.received_bytes(tmp_path))
    assert traffic.carriers(*readings, 1 << 20) == {"rdma mlx5_3:1": 1 << 20}


def test_eight_ranks_get_the_blocks_of_llama_70b_in_pages_of_their_own():
    large, small = plan_groups(8, 256 << 20, ARENA)
    assert (small.layout.block_bytes, len(small.source_pages)) == (5 << 20, 409)
    pages = [page for group in (large, small) for page in group.source_pages + group.target_pages]
    assert len(set(pages)) == len(pages) and not large.layout.problems()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("--peer node", "require --gpu"),
        ("--gpu --cluster", "are mutually exclusive"),
        ("--gpu --hold 5 --peer node", "are mutually exclusive"),
        ("--gpu --devices 0 --host-ranks 1", "are mutually exclusive"),
        ("--gpu --devices 0,0", "distinct GPU indexes"),
        ("--gpu --devices first", "distinct GPU indexes"),
        ("--gpu --size 0", "--size must be"),
        ("--gpu --size much", "not a size"),
    ],
)
def test_wrong_options_exit_with_2(arguments, text, capsys, tmp_path):
    (config := tmp_path / "config.yaml").write_text(f"engine: {{socket: {tmp_path}/s}}\nhttp: {{enabled: false}}")
    with pytest.raises(SystemExit) as ended:
        main(["doctor", "--config", str(config), *arguments.split()])
    assert ended.value.code == 2 and text in capsys.readouterr().err
