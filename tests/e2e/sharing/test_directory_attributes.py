"""The attributes of a directory that come with a change are those that the servers have."""

import random

import pytest

FILES = 200


def summary(folder):
    found = folder.stat()
    return found.st_size, found.st_nlink, found.st_mode, found.st_mtime_ns, found.st_ctime_ns


@pytest.mark.parametrize("writer", [0, 1], ids=["delegated", "leased"])
def test_stat_after_each_change_equals_that_of_a_mount_without_cache(nodes, writer):
    chance = random.Random(writer)
    own, other, uncached = nodes[writer], nodes[1 - writer], nodes[2]
    for number in range(FILES):
        (own / f"file-{number}").touch()
    for number in range(FILES):
        file = own / f"file-{number}"
        before = summary(own)
        if number % 2:
            file.unlink()
        else:
            file.rename(own / f"moved-{number}")
        if chance.random() < 0.1:
            own.chmod(chance.choice([0o700, 0o755]))
        seen = summary(own)
        assert seen != before
        assert seen[0] == before[0] - number % 2
        # A look from another mount ends the delegation, so the first half has none.
        if number >= FILES // 2:
            assert seen == summary(uncached)
        if number > FILES - 20 and number % 5 == 0:
            (own / f"own-{number}").mkdir()
            (other / f"other-{number}").mkdir()
            assert summary(own) == summary(uncached)
