"""The typer application that :func:`p2pkv.cli.main` runs: a group that loads a subcommand when it is called for."""

from __future__ import annotations

import importlib
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import p2pkv
from p2pkv.cli.commands import COMMANDS

CONTEXT_SETTINGS = {"help_option_names": ["-h", "--help"], "max_content_width": 110}


class LazyGroup(TyperGroup):
    """A group whose members are names and one-line helps until one of them is called, and its module imported."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        names: dict[str, Any] = dict.fromkeys(COMMANDS)
        self.commands.update(names)  # for suggestions, which need no more

    def list_commands(self, ctx: Any) -> list[str]:
        """Names in the order of :data:`~p2pkv.cli.COMMANDS`."""
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """The command, imported now; ``None`` for an unknown name."""
        return load(cmd_name) if cmd_name in COMMANDS else None

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the one-line helps."""
        with formatter.section("Commands"):
            formatter.write_dl(list(COMMANDS.items()))


def application(**options: Any) -> typer.Typer:
    """A command or group, as all of ours are."""
    return typer.Typer(
        add_completion=False,
        rich_markup_mode=None,  # plain help: rich costs more to import than all the rest
        pretty_exceptions_enable=False,
        context_settings=CONTEXT_SETTINGS,
        **options,
    )


def load(name: str) -> Any:
    """Import ``p2pkv.cli.<name>`` and make its command.

    Raises:
        ImportError: the module, or something that it needs, is not installed.
    """
    plain = name.replace("-", "_")
    module = importlib.import_module(f"p2pkv.cli.{plain}")
    made = getattr(module, "app", None)
    if made is None:
        made = application()
        made.command(name)(getattr(module, plain))
    loaded = typer.main.get_command(made)
    loaded.name = name
    return loaded


def command() -> Any:
    """The whole command line, ready to be called with arguments."""
    whole = application(cls=LazyGroup, help="Peer-to-peer KV-cache sharing between LLM replicas.", no_args_is_help=True)
    whole.callback()(_options)
    return typer.main.get_command(whole)


def _show_version(wanted: bool) -> None:
    if wanted:
        print(f"p2pkv {p2pkv.__version__}")
        raise typer.Exit()


def _options(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """What stands before a subcommand."""
