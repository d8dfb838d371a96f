"""Mistyped port ranges and a part of their error, which the router and the Helm chart must both reject."""

MISTYPED = [
    ("h:8007-8000", "ends before it starts"),
    ("h:8000-7", "ends before it starts"),
    ("h:8000-80007", "outside 1 to 65535"),
    ("h:0-7", "outside 1 to 65535"),
    ("h:8000-8064", "more than 64 ports"),
    ("h:1-40,101-140", "more than 64 ports"),
    ("h:1-65535", "more than 64 ports"),
    ("8000-8007,h:1", "port"),
    ("h,8001", "port"),
    *(
        (f"h:{ports}", "port range")
        for ports in (
            "8000-", "-8007", "8000..8007", "8000:8007", "8000\N{EN DASH}8007", "8000 - 8007", "8000-8003-8007",
            "{8000..8007}", "[8000-8007]", "8000-h:8007", "8000;8001", "1-" + "9" * 30,
        )
    ),
]  # fmt: skip
