"""A fake sysfs of a two-socket host with RDMA ports."""

PORTS = [  # place in the PCI tree, NUMA node, Gb/s, state, given to this container
    ("pci0/switch0/nic", 0, 400, "4: ACTIVE", True),
    ("pci1/switch1/nic", 0, 400, "4: ACTIVE", True),
    ("pci8/switch2/nic", 1, 400, "4: ACTIVE", True),
    ("pci0/switch0/storage", 0, 100, "4: ACTIVE", True),
    ("pci2/switch3/nic", 0, 400, "1: DOWN", True),
    ("pci9/switch4/nic", 1, 400, "4: ACTIVE", False),
]


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{text}\n")


def place(root, link, where, numa):
    write(root / "sys/devices" / where / "numa_node", numa)
    (root / link).parent.mkdir(parents=True, exist_ok=True)
    (root / link).symlink_to(root / "sys/devices" / where)


def make_host(tmp_path, ports):
    for n, (where, numa, gbps, state, given) in enumerate(ports):
        place(tmp_path, f"sys/class/infiniband/mlx5_{n}/device", where, numa)
        for name, text in {"state": state, "rate": f"{gbps} Gb/sec (4X)", "link_layer": "InfiniBand"}.items():
            write(tmp_path / f"sys/class/infiniband/mlx5_{n}/ports/1/{name}", text)
        write(tmp_path / f"sys/class/infiniband_verbs/uverbs{n}/ibdev", f"mlx5_{n}")
        if given:
            write(tmp_path / f"dev/infiniband/uverbs{n}", "")
    for n, row in enumerate(["10 21", "21 10"]):
        write(tmp_path / f"sys/devices/system/node/node{n}/distance", row)
    return tmp_path
