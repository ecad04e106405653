"""Removing a directory does not affect anything around it."""

import shutil

from colla.environments.runtime import remove_tree


def test_parent_mode_is_unchanged_after_concurrent_removal(tmp_path, monkeypatch):
    """Environments that start together remove the same stale directories, whose parent is /tmp."""
    (dead := tmp_path / "dead").mkdir()
    tmp_path.chmod(0o1777)
    remove = shutil.rmtree

    def too_late(path, **options):
        dead.rmdir()
        remove(path, **options)

    monkeypatch.setattr(shutil, "rmtree", too_late)
    remove_tree(dead)
    assert tmp_path.stat().st_mode & 0o7777 == 0o1777
