"""``p2pkv connect``: patch a Kubernetes manifest so that its engines use the agents of their nodes."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from p2pkv.cli.manifests import documents
from p2pkv.cli.manifests.pods import SOCKET_DIRECTORY
from p2pkv.cli.manifests.workloads import Options, connect_all
from p2pkv.errors import InvalidArgument


def connect(
    manifest: Annotated[typer.FileBinaryRead, typer.Argument(help="A YAML or JSON file, or - for standard input.")],
    image: Annotated[str, typer.Option(help="The agents' image, from which the pods copy the package.")],
    restricted: Annotated[bool, typer.Option("--restricted", help="Pass the Pod Security level restricted.")] = False,
    namespace: Annotated[
        str, typer.Option("--namespace", "-n", help="The engines' namespace, if the manifest names none.")
    ] = "",
    container: Annotated[str, typer.Option(help="The name of the container that starts the engine.")] = "",
    directory: Annotated[str, typer.Option(help="The chart's engines.directory.")] = SOCKET_DIRECTORY,
    group: Annotated[int, typer.Option(min=0, max=2**31 - 1, help="The chart's engines.group.")] = 7841,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Print a Kubernetes manifest with its vLLM, SGLang and Dynamo workers connected to the agents of their nodes.

    Pipe the output to kubectl apply -f -. The command itself changes no file and contacts no cluster.
    """
    if len(image.split()) != 1:
        raise InvalidArgument("--image is not the name of an image", image=repr(image))
    if not directory.startswith("/"):
        raise InvalidArgument("--directory must be an absolute path", directory=directory)
    if len(data := manifest.read(documents.BYTES_MAX + 1)) > documents.BYTES_MAX:
        raise InvalidArgument("the manifest is too large", limit=f"{documents.BYTES_MAX} bytes")
    options = Options(
        image=image.strip(),
        container=container,
        namespace=namespace,
        directory=directory,
        group=group,
        restricted=restricted,
    )
    notes: list[str] = []
    objects = connect_all(documents.load(data, manifest.name), options, notes.append)
    sys.stdout.write(documents.dump(objects, as_json=as_json))
    print(*dict.fromkeys(notes), sep="\n", file=sys.stderr)
