"""The typer application that :func:`p2pkv.cli.main` runs: a command group that imports subcommands on demand."""

from __future__ import annotations

import contextlib
import importlib
import sys
from collections.abc import Iterator
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import p2pkv
from p2pkv.cli import shorten
from p2pkv.cli.commands import COMMANDS, IN_BENCHMARKS, IN_OPS
from p2pkv.errors import ConfigError
from p2pkv.extras import Extra, install_hint

CONTEXT_SETTINGS = {"help_option_names": ["-h", "--help"], "max_content_width": 110}
EXTRA_OF: dict[str, Extra] = {"aiohttp": "router", "numpy": "bench"}
"""The optional packages that whole commands need. Those that a setting needs are reported with that setting."""


@contextlib.contextmanager
def _short_usage_errors() -> Iterator[None]:
    """Shorten typer's errors, which quote the whole argument. Their base class is private in newer versions."""
    try:
        yield
    except Exception as error:
        if hasattr(error, "format_message") and hasattr(error, "message"):
            error.message = shorten(error.message)
        raise


@contextlib.contextmanager
def _missing_packages() -> Iterator[None]:
    """Turn the failed import of another package into an error that says how to install it."""
    try:
        yield
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package in ("", "p2pkv"):
            raise
        if package in EXTRA_OF:
            hint = install_hint(EXTRA_OF[package])
        else:  # engines get p2pkv without its dependencies
            hint = f"Install it for {sys.executable}, or run the command in the agent's environment."
        raise ConfigError(f"this command needs {package}", hint=hint) from error


@contextlib.contextmanager
def _unencodable_text() -> Iterator[None]:
    """Report input that fails only where it is encoded: bytes that are not UTF-8, or a malformed hostname."""
    try:
        yield
    except UnicodeError as error:
        hint = "Check the arguments and settings for malformed hostnames, and for text that is not UTF-8."
        raise ConfigError("a name has an invalid encoding", reason=error, hint=hint) from error


class LazyGroup(TyperGroup):
    """A command group that imports a subcommand's module only when that subcommand is invoked."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        names: dict[str, Any] = dict.fromkeys(COMMANDS)
        self.commands.update(names)  # "did you mean" suggestions need only the names

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the global options."""
        with _short_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Parse the subcommand's options, and run it."""
        with _short_usage_errors(), _missing_packages(), _unencodable_text():
            return super().invoke(ctx)

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the subcommand names in the order of :data:`~p2pkv.cli.commands.COMMANDS`."""
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Import and return a subcommand, or ``None`` for an unknown name."""
        return load(cmd_name) if cmd_name in COMMANDS else None

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write each subcommand's one-line summary to the help output."""
        with formatter.section("Commands"):
            formatter.write_dl(list(COMMANDS.items()))


def application(**options: Any) -> typer.Typer:
    """Create a typer application with the settings shared by all p2pkv commands."""
    return typer.Typer(
        add_completion=False,
        rich_markup_mode=None,  # plain help, because importing rich takes longer than everything else
        pretty_exceptions_enable=False,
        context_settings=CONTEXT_SETTINGS,
        **options,
    )


def load(name: str) -> Any:
    """Import a subcommand's module and build its command.

    Raises:
        ImportError: the module or one of its dependencies is not installed.
        ConfigError: the subcommand is in p2pkv-benchmarks, which is not installed.
    """
    plain = name.replace("-", "_")
    if name in IN_BENCHMARKS:
        from p2pkv.cli import benchmarks  # reading package metadata would slow every other command's start

        module = benchmarks.load(name)
    else:
        module = importlib.import_module(f"p2pkv.cli.ops.{plain}" if name in IN_OPS else f"p2pkv.cli.{plain}")
    app = getattr(module, "app", None)
    if app is None:
        app = application()
        app.command(name)(getattr(module, plain))
    loaded = typer.main.get_command(app)
    loaded.name = name
    return loaded


def command() -> Any:
    """Build the top-level ``p2pkv`` command."""
    root = application(cls=LazyGroup, help="Peer-to-peer KV-cache sharing between LLM replicas.", no_args_is_help=True)
    root.callback()(_options)
    return typer.main.get_command(root)


def _show_version(wanted: bool) -> None:
    if wanted:
        print(f"p2pkv {p2pkv.__version__}")
        raise typer.Exit()


def _options(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Declare the global options, which precede the subcommand."""
