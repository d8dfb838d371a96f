"""Print the public interface of the importable p2pkv, one item per line. Must run under every released version."""

import importlib.util
import inspect
import sys
from pathlib import Path

import click
import msgspec

import p2pkv
import p2pkv.client
import p2pkv.config
import p2pkv.errors
from p2pkv.cli.app import command


def commands(found, path):
    yield f"command {path}"
    for parameter in found.params:
        if parameter.param_type_name == "option":
            yield from (f"flag {path} {name}" for name in (*parameter.opts, *parameter.secondary_opts))
    if hasattr(found, "list_commands"):
        context = click.Context(found)
        for name in found.list_commands(context):
            yield from commands(found.get_command(context, name), f"{path} {name}")


def settings():
    for section in msgspec.structs.fields(p2pkv.config.Config):
        if inspect.isclass(section.type) and issubclass(section.type, msgspec.Struct):
            yield from (f"setting {section.name}.{name}" for name in section.type.__struct_fields__)
        else:
            yield f"setting {section.name}"
    yield from (f"setting {name}" for name in getattr(p2pkv.config, "WITHOUT_EFFECT", ()))


def client():
    for name in p2pkv.client.__all__:
        kind = getattr(p2pkv.client, name)
        for member in [*dir(kind), *getattr(kind, "__members__", ())]:
            if member.startswith("_"):
                continue
            yield f"client {name}.{member}"
            if inspect.isfunction(method := getattr(kind, member, None)):
                for at, parameter in enumerate(inspect.signature(method).parameters.values()):
                    yield f"client {name}.{member}({parameter.name}=)"
                    if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
                        yield f"client {name}.{member}({parameter.name} at {at})"
    yield from (f"error {name}" for name, kind in vars(p2pkv.errors).items() if inspect.isclass(kind))


def tier_options():
    connectors = Path(p2pkv.__file__).with_name("connectors")
    [path] = [*connectors.glob("_vllm_options.py"), *connectors.glob("vllm/common/options.py")]  # released, current
    spec = importlib.util.spec_from_file_location("options", path)
    module = sys.modules["options"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return [f"option {name}" for name in module.TierOptions.__struct_fields__]


if __name__ == "__main__":
    print("\n".join([*commands(command(), "p2pkv"), *settings(), *client(), *tier_options()]))
