"""Removing a folder changes nothing around it."""

import shutil

from colla.environments.runtime import remove_tree


def test_the_folder_above_keeps_its_mode_when_another_program_was_faster(tmp_path, monkeypatch):
    """Environments that start together clear the same dead folders; above those is the system's temporary folder."""
    (dead := tmp_path / "dead").mkdir()
    tmp_path.chmod(0o1777)
    remove = shutil.rmtree

    def too_late(path, **options):
        dead.rmdir()
        remove(path, **options)

    monkeypatch.setattr(shutil, "rmtree", too_late)
    remove_tree(dead)
    assert tmp_path.stat().st_mode & 0o7777 == 0o1777
