"""The fleet benchmark's measurements, and the directory that keeps them."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.bench.fleet.points import Point
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.config.files import read_limited
from p2pkv.errors import InvalidArgument

FILE_BYTES_MAX: Final = 256 << 20
FLAGS: Final = {
    "host_tokens": "--cache-tokens",
    "ttft_s": "--ttft",
    "decode_per_s": "--decode-speed",
    "window_s": "--window",
    "traces": "--trace",
}
"""The flags that are not named like the saved fields that they set."""


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One request's result. Times are seconds since the scenario's start.

    Attributes:
        ttft_s: None if the request failed.
        new_tokens: the prompt tokens that no earlier request of the session had.
        output: a hash of the generated text.
    """

    user: int
    sent_at: float
    ended_at: float
    ttft_s: float | None
    prompt_tokens: int
    cached_tokens: int
    new_tokens: int
    output: str = ""


class Sample(msgspec.Struct, frozen=True):
    """One run of one scenario on one system. Records are in the script's order.

    Attributes:
        requests: a hash of all prompts.
        cpu_busy: the busy share of this machine's CPUs, if the system ran here.
        cpu_s: the CPU time of the system's processes, by role.
        causes: the computed tokens by cause, if the system counts them.
    """

    system: str
    scenario: str
    run: int
    requests: str
    records: list[Record]
    model: str = ""
    cpu_busy: float | None = None
    cpu_s: dict[str, float] = {}
    causes: dict[str, int] = {}


class _Saved(msgspec.Struct):
    shape: Shape
    samples: list[Sample]
    sizing: Sizing | None = None
    points: list[Point] = []


class ResultDirectory:
    """The output directory. Measurements are saved as they arrive, so that a later failure does not lose them.

    Args:
        add: whether to keep the measurements that the directory has. In either case, the earlier file is kept as
            ``measurements.previous.json``.
        resume: as ``add``, but the directory may have none yet.
        sizing: that of the points to save, if there will be any.

    Raises:
        InvalidArgument: the directory cannot be used, or its measurements are of other workloads.
    """

    def __init__(
        self, path: Path, shape: Shape, *, add: bool, resume: bool = False, sizing: Sizing | None = None
    ) -> None:
        self.path = path
        self._file = path / "measurements.json"
        self._shape = shape
        saved = _Saved(shape, [])
        try:
            path.mkdir(parents=True, exist_ok=True)
            if (add or resume) and self._file.exists():
                text = read_limited(self._file, "the measurements file", FILE_BYTES_MAX)
                saved = msgspec.json.decode(text, type=_Saved)
        except (OSError, msgspec.DecodeError, UnicodeError, RecursionError) as error:
            hint = "--add and --resume need measurements by this version of p2pkv." if add or resume else ""
            raise InvalidArgument("cannot use the output directory", path=path, reason=error, hint=hint) from error
        if add and not saved.samples and not saved.points:
            raise InvalidArgument("there are no measurements to add to", path=path, hint="Check --out, or omit --add.")
        other = _differences(saved.shape, shape)
        if not saved.samples:
            other.pop("runs", None)  # a capacity is fitted to any number of runs
        if saved.points and saved.sizing and sizing:
            other |= _differences(saved.sizing, sizing)
        if other:
            hint = "Pass or omit these flags as before, or choose another --out."
            paced = any(point.cpu_busy is not None for point in saved.points)
            flags = _as_flags(other, paced=paced)
            raise InvalidArgument("the saved measurements are of other workloads", **flags, hint=hint)
        self.samples = saved.samples
        self.points = saved.points
        self.sizing = sizing or saved.sizing
        self._has_saved = False

    @property
    def measurements(self) -> list[Sample | Point]:
        """All samples and points."""
        return [*self.samples, *self.points]

    def save(self, samples: Sequence[Sample]) -> None:
        """Add samples, or replace those of the same system, scenario and run."""
        latest = {(sample.system, sample.scenario, sample.run): sample for sample in (*self.samples, *samples)}
        self.samples = list(latest.values())
        self._write()

    def save_sweep(self, sweep: tuple[str, str, int], points: Sequence[Point]) -> None:
        """Replace the points of one scenario, system and run."""
        self.points = [*(point for point in self.points if point.sweep != sweep), *points]
        self._write()

    def _write(self) -> None:
        if not self._has_saved and self._file.exists():
            shutil.copyfile(self._file, self._file.with_suffix(".previous.json"))
        self._has_saved = True
        partial = self._file.with_suffix(".part")
        partial.write_bytes(msgspec.json.encode(_Saved(self._shape, self.samples, self.sizing, self.points)))
        partial.replace(self._file)


def _as_flags(fields: dict[str, object], *, paced: bool) -> dict[str, object]:
    flags = FLAGS | {"gpus": "--replicas" if paced else "--gpus"}
    if "layout" in fields:
        # The default host memory follows from the layout.
        fields = {name: value for name, value in fields.items() if name != "host_tokens"}
    # Other defaults follow from these two, so naming the rest would blame flags that the user has not changed.
    causes = [name for name in ("prompt_tokens", "gpus") if name in fields]
    return {flags.get(name, "--" + name.replace("_", "-")): fields[name] for name in causes or fields}


def _differences(saved: Shape | Sizing, given: Shape | Sizing) -> dict[str, object]:
    changed = {name: value for name, value in vars(saved).items() if value != getattr(given, name)}
    return {name: "default" if value is None else msgspec.to_builtins(value) for name, value in changed.items()}
