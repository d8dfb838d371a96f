"""The settings of the agent and the router, and how they are loaded. A loaded configuration is immutable.

Sources in increasing precedence: defaults, a YAML file, ``P2PKV_<SECTION>_<FIELD>`` environment variables, and
command-line flags (``--set section.field=value``). Values are parsed the same way in every source. Each error names
the key, the source of its value, and the allowed values.

``settings`` defines the fields, ``values`` parses values, ``files`` reads the YAML file, and ``sources`` merges and
validates all sources.
"""

from p2pkv.config.files import SettingValue, decode
from p2pkv.config.ports import expand_ports
from p2pkv.config.settings import (
    Config,
    Disk,
    Engine,
    Events,
    Http,
    Log,
    Peer,
    Router,
    Section,
    Shared,
    Store,
    Transport,
)
from p2pkv.config.sources import changed, load, pairs, service_variables
from p2pkv.config.values import is_loopback, parse_address, parse_addresses, parse_size

__all__ = [
    "Config",
    "Disk",
    "Engine",
    "Events",
    "Http",
    "Log",
    "Peer",
    "Router",
    "Section",
    "SettingValue",
    "Shared",
    "Store",
    "Transport",
    "changed",
    "decode",
    "expand_ports",
    "is_loopback",
    "load",
    "pairs",
    "parse_address",
    "parse_addresses",
    "parse_size",
    "service_variables",
]
