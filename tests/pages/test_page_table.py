"""Compare the native page table with a dict-based model."""

import random
from array import array

import pytest
from msgspec.structs import astuple, replace

from p2pkv._native import PageTable
from p2pkv.index.hashing import index_keys, pack_keys
from p2pkv.types import DIGEST_NAMESPACE_BIT
from p2pkv.wire.pages import FilledPage, UpdatePages

NAMESPACES, PAGES = [11, 12], 200


def apply(table, pool, emptied, filled, **columns):
    return table.apply(pool, *astuple(replace(UpdatePages.of(emptied, filled), **columns))[:5])


def indexed(namespace, keys):
    return sorted(array("Q", index_keys(namespace, list(keys))))


@pytest.mark.parametrize("seed", range(3))
def test_page_table_matches_model_under_churn(seed):
    rng, table = random.Random(seed), PageTable()
    keys = [rng.randbytes(rng.choice([8, 32, 64])) for _ in range(300)]
    generations = [array("Q", bytes(8 * PAGES)) for _ in range(3)]
    pools = [table.add_pool(NAMESPACES, each) for each in generations]
    model = {}

    def held(group):
        return {each.key for each in model.values() if each.group == group}

    for generation in range(1, 300):
        pool, before = rng.choice(pools), [held(0), held(1)]
        emptied = rng.choices(range(PAGES + 5), k=rng.randrange(40))
        filled = [
            FilledPage(page, generation, rng.randrange(2), rng.choice(keys))
            for page in rng.sample(range(PAGES), rng.randrange(40))
        ]
        for page in emptied:
            model.pop((pool, page), None)
        for each in filled:
            model[pool, each.page] = each
            generations[pool][each.page] = rng.choice([generation] * 4 + [0])  # 0: reused, and not announced yet
        changes = {group: rest for group, *rest in apply(table, pool, emptied, filled)}
        assert len(table) == len(held(0)) + len(held(1))
        asked = rng.choices(range(PAGES + 5), k=20)
        contents = [model[pool, page] for page in asked if (pool, page) in model]
        by_group = [[page.key for page in contents if page.group == group] for group in (0, 1)]
        assert table.contents(pool, asked) == by_group
        assert table.filled_pages(pool) == sorted(page for owner, page in model if owner == pool)
        assert table.filled_count(pool) == len(table.filled_pages(pool))
        for group, namespace in enumerate(NAMESPACES):
            now, (new, added, removed, removed_hashes) = held(group), changes.get(group, ([], b"", b"", []))
            assert new == [each.key for each in filled if each.group == group]
            assert sorted(array("Q", added)) == indexed(namespace, now - before[group])
            assert sorted(removed_hashes) == sorted(before[group] - now)
            assert removed == index_keys(namespace, removed_hashes)
            absent = [key for key in keys if key not in now]
            assert table.without(index_keys(namespace, keys)) == index_keys(namespace, absent)
            asked, expected, found = rng.sample(pools, 2), {}, {}
            for (owner, page), each in model.items():
                if owner in asked and each.group == group and generations[owner][page]:
                    expected[each.key] = min(owner, expected.get(each.key, owner), key=asked.index)
            for owner, *columns in table.find(asked, namespace, keys):
                for at, page, found_generation in zip(*columns, strict=True):
                    assert model[owner, page] == FilledPage(page, found_generation, group, keys[at])
                    assert generations[owner][page] == found_generation
                    found[keys[at]] = owner
            assert found == expected


def test_a_block_with_the_same_index_key_is_not_taken_for_another():
    table, namespace = PageTable(), DIGEST_NAMESPACE_BIT | 1
    ours, other = b"a" * 24 + b"same end", b"b" * 24 + b"same end"
    assert index_keys(namespace, [ours]) == index_keys(namespace, [other])
    pool = table.add_pool([namespace], array("Q", [1]))
    apply(table, pool, [], [FilledPage(0, 1, 0, ours)])
    assert table.find([pool], namespace, [other, ours]) == [(pool, [1], [0], [1])]


@pytest.mark.parametrize("wrong", [(2, 1, 0, bytes(8)), (1, 1, 1, bytes(8)), (1, 0, 0, bytes(8)), (1, 1, 0, bytes(65))])
def test_an_invalid_page_changes_nothing(wrong):
    table = PageTable()
    pool = table.add_pool([1], array("Q", [1, 1]))
    apply(table, pool, [], [FilledPage(0, 1, 0, b"12345678")])
    with pytest.raises(ValueError, match="page"):
        apply(table, pool, [0], [FilledPage(*wrong)])
    assert table.filled_pages(pool) == [0]


def test_only_an_empty_pool_is_removed_and_its_number_starts_empty():
    table = PageTable()
    pool = table.add_pool([1], array("Q", [1]))
    apply(table, pool, [], [FilledPage(0, 1, 0, b"12345678")])
    with pytest.raises(ValueError, match="still has"):
        table.remove_pool(pool)
    apply(table, pool, [0], [])
    table.remove_pool(pool)
    assert table.add_pool([2], array("Q", [1])) == pool
    assert (len(table), table.filled_pages(pool), table.without(pack_keys([7]))) == (0, [], pack_keys([7]))


@pytest.mark.parametrize("column", ["pages", "generations", "groups"])
@pytest.mark.parametrize("size", [0, 5, 9, 16])
def test_columns_of_different_lengths_are_rejected(column, size):
    table = PageTable()
    pool = table.add_pool([1], array("Q", [1]))
    with pytest.raises(ValueError, match=r"each filled page needs|within a value"):
        apply(table, pool, [], [FilledPage(0, 1, 0, b"12345678")], **{column: bytes(size)})
