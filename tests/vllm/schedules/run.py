"""Executes a scenario."""

from __future__ import annotations

import contextlib
import functools
import shutil
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import vllm
from msgspec.structs import replace
from packaging.version import Version
from vllm.lora.request import LoRARequest
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import Request, RequestStatus

from p2pkv.connectors.vllm.common.known_faults import HAS_KNOWN_FAULTS
from tests.vllm.adapter_engine import write_adapter
from tests.vllm.engine import BLOCK_TOKENS
from tests.vllm.schedules import scenario as op
from tests.vllm.schedules.cell import AGENTS, Cell, Hang
from tests.vllm.schedules.deletions import Deleter
from tests.vllm.schedules.generate import ADAPTERS
from tests.vllm.schedules.replica import Replica
from tests.vllm.schedules.scenario import Operation, Scenario, Settings
from tests.vllm.schedules.texts import IMAGE_TOKENS, IMAGES, TOKENS_MAX, Prompt, text

STEPS_MAX: Final = 5_000
"""The number of computing steps after which an engine that is still busy counts as hung."""
AUDITS_MAX: Final = 2
"""The number of texts that one audit reads. After an update without a reset, all requests have wrong KV."""
NEXT_TURN: Final = (7, 8, 9, 10, 11)
"""The tokens that follow an answer in the next turn."""
RESET_REFUSED: Final = "Failed to reset"
"""The start of the error with which vLLM answers a reset while pages are in use. The engine continues."""
RECOVERS_IN_FLIGHT: Final = Version(vllm.__version__).release >= (0, 36)
"""Whether vLLM preempts a request whose synchronous load has failed. Earlier versions only rewind it. It then hangs
with asynchronous scheduling, or if the later images that it still holds leave the encoder no room for an earlier one.
"""
ROLLS_BACK_ENCODER: Final = Version(vllm.__version__).release >= (0, 35)
"""Whether a priority preemption undoes that step's encoder allocations. Otherwise the worker later crashes."""
HAS_KERNEL_CHECKPOINTS: Final = Version(vllm.__version__).release >= (0, 36)
"""Whether vLLM names the pages for the states inside a step in the way that the hash model reads."""
HAS_LOOKAHEAD: Final = Version(vllm.__version__).release >= (0, 34)
"""Whether block hashes can cover a drafter's next token in an engine with a KV connector."""


def run(cell: Cell, scenario: Scenario) -> Counter[str]:
    """Execute a scenario, and return its statistics.

    Raises:
        WrongKV: a replica has read wrong KV that is not its own fault.
        Hang: an engine does not become idle, or does not reconnect to its agent.
        Exception: an engine has crashed.
    """
    if scenario.settings.encoder_tokens and not ROLLS_BACK_ENCODER:
        scenario = replace(scenario, settings=replace(scenario.settings, priorities=False))
    if "state" in scenario.settings.kinds and HAS_KNOWN_FAULTS:  # such an engine does not share with drafts
        scenario = replace(scenario, settings=replace(scenario.settings, drafts=0))
    if not HAS_KERNEL_CHECKPOINTS:
        scenario = replace(scenario, settings=replace(scenario.settings, kernel_checkpoints=False))
    if not HAS_LOOKAHEAD:
        scenario = replace(scenario, settings=replace(scenario.settings, lookahead=False))
    if scenario.settings.connector != "paged":
        scenario = replace(scenario, settings=replace(scenario.settings, hosts=1, ranks=(1,), heads=0))
    with contextlib.ExitStack() as stack:
        running = _Run(cell, scenario.settings, stack)
        replicas = range(len(scenario.settings.nodes))
        for operation in (*scenario.operations, *map(op.Resume, replicas), *map(op.Finish, replicas)):
            running.apply(operation)
        return running.counts


class _Run:
    """The replicas of one scenario, which ``stack`` closes."""

    def __init__(self, cell: Cell, settings: Settings, stack: contextlib.ExitStack) -> None:
        self._cell, self._settings, self.counts = cell, settings, Counter[str]()
        self._stack, self._tenant = stack, cell.new_tenant()
        self._folder = cell.directory / self._tenant
        stack.callback(shutil.rmtree, self._folder, ignore_errors=True)
        self._replicas: list[Replica] = []
        self._nodes: list[list[int]] = []  # by replica and host
        for node in settings.nodes:
            self._start(settings, node)
        self._requests: list[tuple[op.Ask, Prompt, Request]] = []
        self._stepped: set[int] = set()  # the replicas that may have blocks that their peers do not know yet
        self._deleter = Deleter(cell, self._tenant, self._replicas)
        self._deleted_on: set[int] = set()  # the replicas on which the latest request's prompt must miss
        self._has_updates = False
        self._contents = {0: 0}  # of the adapters' files
        for adapter in range(1, ADAPTERS + 1):
            self._write_adapter(adapter, 1)

    def apply(self, operation: Operation) -> None:
        """Execute one operation."""
        if isinstance(operation, op.WriteAdapter):
            self._write_adapter(operation.adapter, operation.content)
            return
        if isinstance(operation, op.Audit):
            self._audit()
            return
        number = operation.replica
        replica = self._replicas[number]
        core = replica.core
        match operation:
            case op.Ask():
                self._settle(number)
                self._ask(operation, self._prompt(operation.text, operation.turn, operation.tokens))
            case op.Read():
                self._read(operation, self._prompt(operation.text, operation.turn, TOKENS_MAX))
            case op.Step(count=count, stalls=True):
                with replica.transfers.stalled():
                    self._run(number, count)
            case op.Step(count=count):
                self._run(number, count)
            case op.Finish():
                self._run(number)
            case op.Abort(index=index):
                if names := [name for name, each in replica.scheduler.requests.items() if not each.is_finished()]:
                    core.abort_requests([names[index % len(names)]])
                    replica.count_if_late("aborts")
            case op.Reset(running=running, connector=connector):
                self._reset(functools.partial(core.reset_prefix_cache, running, connector))
            case op.ResetEncoder():
                core.reset_encoder_cache()
            case op.Pause():
                self._pause(operation)
            case op.Resume():
                core.wake_up() if core.model_executor.is_sleeping else core.resume_scheduler()
            case op.Update(weights=weights, method=method):
                if core.model_executor.is_sleeping:
                    core.model_executor.wake_up()  # the scheduler stays paused
                core.collective_rpc(method, args=(weights,))
                self._has_updates = True
            case op.LoadAdapter(adapter=adapter, unload=unload):
                if self._settings.adapter_slots:
                    core.remove_lora(adapter) if unload else core.add_lora(self._adapter(adapter, inplace=True))
            case op.FailLoad():
                replica.transfers.fail_next_load = True
            case op.RestartAgent(host=host, steps=steps):
                node = self._nodes[number][host % self._settings.hosts]
                self._cell.restart(node, meanwhile=lambda: self._run(number, steps) if steps else None)
                self.counts["agent restarts"] += 1
                replica.count_if_late("agent restarts")
            case op.Shortage(is_short=is_short, host=host):
                self._set_short(number, host % self._settings.hosts, is_short)
            case op.Delete():
                self._delete(operation)
            case op.Repeat():
                self._repeat(number)

    def _delete(self, delete: op.Delete) -> None:
        if not self._requests or self._settings.connector == "none":
            return
        ask, _, request = self._requests[-1]
        layouts = self._replicas[ask.replica].transfers.deletion_watches[0]._layouts()
        hashes = list(request.block_hashes) if delete.by_key else []
        node = self._nodes[delete.replica][delete.host % self._settings.hosts]
        if delete.names == "blocks":
            step = min(layout.block_tokens // layout.hash_block_tokens for layout in layouts)
            hashes = hashes[step - 1 :: step]
        if delete.names == "tokens":
            had_blocks = self._deleter.evict_prompt(node, layouts[0], request.prompt_token_ids)
            self.counts["evictions in engines"] += had_blocks
        else:
            self._deleter.delete(node, layouts, hashes, is_down=delete.is_down)
        if not hashes:
            self._deleted_on = set(range(len(self._replicas)))
        elif not (self._has_updates or ask.adapter or self._settings.encoder_tokens):  # or the keys may differ
            self._deleted_on.add(ask.replica)

    def _repeat(self, number: int) -> None:
        if not self._requests:
            return
        must_miss = number in self._deleted_on
        self._settle(number)
        ask, prompt, _ = self._requests[-1]
        request = self._ask(replace(ask, replica=number, other=None), prompt)
        self._replicas[number].queries[request.request_id].must_miss = must_miss
        self._run(number, until=request.is_finished)

    def _set_short(self, number: int, host: int, is_short: bool) -> None:
        """Switch a replica's agent. Other replicas on its node learn of that at an arbitrary later time."""
        node = self._nodes[number][host]
        self._stack.callback(self._cell.set_short, node, False)
        self._cell.set_short(node, is_short)
        probe = self._replicas[number].transfers.late_saves
        if probe is not None:
            self._cell.wait_until(lambda: probe.has_learned(host, is_short), f"replica {number} follows its agent")

    def _start(self, settings: Settings, node: int) -> None:
        nodes = [(node + host) % AGENTS for host in range(settings.hosts)]
        sockets = [self._cell.agents[each].socket for each in nodes]
        replica = Replica(len(self._replicas), settings, self._cell.model, sockets, self._tenant, self.counts)
        self._stack.callback(self._cell.close_later, replica.close)
        self._replicas.append(replica)
        self._nodes.append(nodes)

    def _run(self, number: int, steps: int | None = None, until: Callable[[], bool] = lambda: False) -> None:
        """Run at most ``steps`` steps, or otherwise until the engine is idle or ``until`` holds."""
        replica = self._replicas[number]

        def is_done() -> bool:
            return until() or not replica.has_work

        for _ in range(steps or STEPS_MAX):
            if is_done():
                return
            self._stepped.add(number)
            if steps:
                replica.step()
            else:
                self._cell.wait_until(lambda: is_done() or replica.step(), f"replica {number} computes or is idle")
        if not steps:
            raise Hang(f"replica {number} computes forever")

    def _settle(self, reader: int) -> None:
        """Wait until a replica can find the blocks that the others have published."""
        if not self._settings.transfer_steps or self._settings.connector == "none":
            return
        for number, (replica, nodes) in enumerate(zip(self._replicas, self._nodes, strict=True)):
            agents = [int(self._cell.agents[node].node, 16) for node in nodes]
            self._cell.wait_until(
                functools.partial(replica.transfers.is_attached, agents), f"replica {number} is attached"
            )
        for number in self._stepped - {reader}:
            self._cell.wait_until(self._replicas[number].transfers.is_published, f"replica {number} has published")
            for node in self._nodes[number]:
                self._cell.spread(node, set().union(*self._nodes))
        self._stepped &= {reader}
        if (probe := self._replicas[reader].transfers.late_saves) is not None:
            probe.ask_agents()
            self._cell.wait_until(probe.has_answers, f"the agents of replica {reader} have answered")

    def _prompt(self, number: int, turn: bool, tokens: int) -> Prompt:
        for ask, prompt, request in reversed(self._requests if turn else ()):
            answered = request.status == RequestStatus.FINISHED_LENGTH_CAPPED and ask.outputs > 1
            if ask.text == number and answered and request.num_tokens + len(NEXT_TURN) < TOKENS_MAX:
                return Prompt((*request.all_token_ids, *NEXT_TURN), prompt.images)
        return text(number, images=bool(self._settings.encoder_tokens)).prefix(tokens)

    def _ask(self, ask: op.Ask, prompt: Prompt) -> Request:
        settings, replica = self._settings, self._replicas[ask.replica]
        ask = replace(ask, adapter=ask.adapter if settings.adapter_slots else 0, other=self._other_load(ask, prompt))
        contents = {self._contents[ask.adapter]}
        if ask.adapter:
            replica.catch_up()
            contents |= {replica.worker.adapter_content(ask.adapter)} - {0}
        request = replica.add(ask, prompt, self._adapter(ask.adapter, inplace=ask.inplace), contents)
        self._requests.append((ask, prompt, request))
        self._deleted_on.clear()
        for each in self._replicas:
            for name in each.scheduler.requests:  # such as a repeated one that waits in a paused engine
                each.queries[name].must_miss = False
        self.counts["requests"] += 1
        return request

    def _other_load(self, ask: op.Ask, prompt: Prompt) -> op.OtherLoad | None:
        """Restrict a load of the other connector to what vLLM supports."""
        if ask.other is None or not self._settings.other:
            return None
        load = replace(ask.other, valid=0) if ask.adapter else ask.other  # it cannot tell an adapter's versions apart
        by_block = load.by_block and self._settings.kinds == ("full",)  # other groups cannot resume at any block
        may_fill_encoder = bool(prompt.images) and self._settings.encoder_tokens < len(IMAGES) * IMAGE_TOKENS
        recovers = (
            RECOVERS_IN_FLIGHT or not (self._settings.asynchronous or may_fill_encoder) or load.valid >= load.blocks
        )
        return replace(load, by_block=by_block, synchronous=load.synchronous and by_block and recovers)

    def _read(self, read: op.Read, whole: Prompt) -> None:
        self._settle(read.replica)
        stride = read.blocks * BLOCK_TOKENS
        for end in range(stride + 1, len(whole.tokens) + stride, stride):
            ask = op.Ask(read.replica, read.text, end, adapter=read.adapter, salt=read.salt)
            request = self._ask(ask, whole.prefix(end))
            self._run(read.replica, until=request.is_finished)
            if end == stride + 1:  # a connector notices new weights only with a request, and then reconnects
                self._settle(read.replica)

    def _audit(self) -> None:
        auditor, suspects = len(self._settings.nodes), []
        for ask, prompt, request in self._requests:
            query = self._replicas[ask.replica].queries[request.request_id]
            if query.wrong_under is not None and ask.replica != auditor:
                tokens = tuple(request.all_token_ids[: TOKENS_MAX - 1])
                suspects.append((ask, Prompt(tokens, prompt.images), query.wrong_under))
            query.wrong_under = None
        for ask, prompt, weights in suspects[-AUDITS_MAX:]:
            if auditor == len(self._replicas):
                self._start(replace(self._settings, other=""), self._nodes[-1][0])
            for operation in (op.Pause(auditor), op.Update(auditor, weights), op.Resume(auditor)):
                self.apply(operation)
            if ask.adapter:
                self.apply(op.LoadAdapter(auditor, ask.adapter))
            self._read(op.Read(auditor, ask.text, adapter=ask.adapter, salt=ask.salt), prompt)
            self.counts["audits"] += 1

    def _reset(self, reset: Callable[[], Any]) -> None:
        try:
            reset()
        except RuntimeError as error:
            if not str(error).startswith(RESET_REFUSED):
                raise
            self.counts["refused resets"] += 1

    def _pause(self, pause: op.Pause) -> None:
        """Pause as ``EngineCoreProc`` does, which completes the pause once the engine is idle."""
        replica = self._replicas[pause.replica]
        core = replica.core
        if core.model_executor.is_sleeping:
            return
        if pause.mode == "abort":
            replica.scheduler.finish_requests(None, RequestStatus.FINISHED_ABORTED)
        replica.scheduler.set_pause_state(PauseState.PAUSED_ALL if pause.mode == "keep" else PauseState.PAUSED_NEW)
        self._run(pause.replica)
        self._reset(lambda: core.sleep(1, pause.mode) if pause.sleep else core.pause_scheduler(pause.mode, pause.clear))

    def _adapter(self, number: int, *, inplace: bool) -> LoRARequest | None:
        path = str(self._folder / str(number))
        return LoRARequest(f"adapter {number}", number, path, load_inplace=inplace) if number else None

    def _write_adapter(self, adapter: int, content: int) -> None:
        if not self._settings.adapter_slots:
            return
        # Each adapter has other contents, so that a mix-up of two adapters is wrong.
        self._contents[adapter] = content = 10 * adapter + content
        write_adapter(self._folder / str(adapter), content)
        for replica in self._replicas:
            for name in replica.scheduler.requests:
                if (query := replica.queries[name]).ask.adapter == adapter:
                    query.adapter_contents.add(content)
