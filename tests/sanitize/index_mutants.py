"""The removals of the prefix index's guards."""

from __future__ import annotations

MUTANTS = {
    "holes are not looked at": (
        "prefix_index.cpp",
        "static_cast<std::uint32_t>(std::countr_one(held >> run.place))",
        "(held & run.mask()) != 0 ? run.count : 0",
    ),
    "the position after a gap is wrong": (
        "prefix_index.cpp",
        "row.resume = std::min(row.resume, run.from + skipped + "
        "static_cast<std::uint32_t>(std::countr_zero(after_gap)));",
        "row.resume = run.from + skipped;",
    ),
    "compacted keys keep their old position": (
        "writes.cpp",
        "table_.move(page.keys[place], make_position(id, place), make_position(compaction_page_, there));",
        "",
    ),
    "the entry limit is not enforced within a page": (
        "writes.cpp",
        "gained &= before;",
        "",
    ),
    "a split bucket keeps all its keys": (
        "key_table.cpp",
        "  redistribute(split);\n",
        "",
    ),
    "a removed bucket loses its keys": (
        "key_table.cpp",
        "  redistribute(buckets_);\n",
        "",
    ),
    "overflow lines are not redistributed": (
        "key_table.cpp",
        "    line = overflow(next);\n    free_line(next);",
        "    line = Line{};\n    free_line(next);",
    ),
    "an empty overflow line is leaked": (
        "key_table.cpp",
        "    free_line(before->next);\n",
        "",
    ),
}
