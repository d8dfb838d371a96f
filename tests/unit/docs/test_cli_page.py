"""The generated CLI reference matches the commands and options that ``p2pkv`` accepts."""

from __future__ import annotations

import runpy
from pathlib import Path

from p2pkv.cli.app import load
from p2pkv.cli.commands import COMMANDS

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs" / "cli.md"


def test_cli_page_is_up_to_date() -> None:
    page = runpy.run_path(str(ROOT / "scripts" / "write_cli_reference.py"))["page"]
    assert page() == PAGE.read_text(), "run scripts/write_cli_reference.py"


def test_cli_page_lists_every_option_under_its_command() -> None:
    sections = {text.partition("\n")[0]: text for text in PAGE.read_text().split("## p2pkv ")}
    commands = {name: load(name) for name in COMMANDS}
    for name, group in list(commands.items()):
        commands |= {f"{name} {sub}": command for sub, command in getattr(group, "commands", {}).items()}
    assert {"keys install", "bench fetch"} <= commands.keys()
    for name, command in commands.items():
        flags = [flag for parameter in command.params for flag in parameter.opts if flag.startswith("-")]
        assert [flag for flag in flags if flag not in sections[name]] == []
