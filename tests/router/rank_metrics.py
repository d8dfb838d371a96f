"""The header and the metrics of an engine with data-parallel ranks."""

HEADER = "x-data-parallel-rank"


def metrics(*waiting, first=0):
    return "\n".join(
        f'vllm:num_requests_running{{engine="{rank}"}} 0\nvllm:num_requests_waiting{{engine="{rank}"}} {count}'
        for rank, count in enumerate(waiting, first)
    )
