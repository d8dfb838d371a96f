"""A report of `p2pkv bench hit`."""

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.single import plans, results
from p2pkv_benchmarks.single.plans import FAST_MBIT_S, RAW_TCP, SCALED_MBIT_S, Source
from p2pkv_benchmarks.single.results import Case, Measurements, Sample, StepTime

HIT = plans.hit(None, [Connector.PAGES], quick=False)


def measurements(cpu_busy=0.5):
    measured = Measurements()
    for (source, mbit_s), by_system in {
        (Source.MISS, None): {"vllm": 500, "p2pkv": 510},
        (Source.GPU, None): {"vllm": 30},
        (Source.PEER_HOST, SCALED_MBIT_S): {"p2pkv": 55, "mooncake": 70, RAW_TCP: 20},
        (Source.PEER_HOST, FAST_MBIT_S): {"p2pkv": 42, "mooncake": 50, RAW_TCP: 1},
    }.items():
        for system, ms in by_system.items():
            measured.requests[Case(system, 4096, source, mbit_s=mbit_s)] = [Sample(s) for s in (0, ms / 1e3, 9)]
    pairs = [(StepTime(30, cpu_ms + 0.9), StepTime(30, cpu_ms)) for cpu_ms in (3, 5, 9)]
    measured.steps.update(p2pkv=pairs, mooncake=pairs)
    measured.cpu_busy = cpu_busy
    return measured


def hit_report(cpu_busy=0.5):
    return results.report(HIT, measurements(cpu_busy), quick=False)
