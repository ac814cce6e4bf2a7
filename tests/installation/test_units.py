"""Which unit files a switch of environments replaces."""

from pathlib import Path

import pytest

from dws.installation import units


@pytest.mark.parametrize(
    ("installed", "new", "is_conflict", "afterwards"),
    [
        (None, "new", False, "new"),
        ("old", "new", False, "new"),
        ("new", "new", False, "new"),
        ("edited", "old", False, "edited"),
        ("edited", "new", True, "edited"),
    ],
)
def test_switch_replaces_only_unit_files_that_were_not_edited(
    tmp_path: Path, monkeypatch, installed: str | None, new: str, is_conflict: bool, afterwards: str
) -> None:
    for environment, text in (("old", "old"), ("new", new)):
        (folder := tmp_path / environment / "share/dws/systemd").mkdir(parents=True)
        (folder / "dws.service").write_text(text)
        (folder / "dws-s3.service").write_text(text)
    unit, masked = tmp_path / "dws.service", tmp_path / "dws-s3.service"
    masked.symlink_to("/dev/null")
    if installed:
        unit.write_text(installed)
    monkeypatch.setattr(units, "UNITS", tmp_path)
    monkeypatch.setattr(units, "systemctl", print)

    monkeypatch.setattr(units, "SHIPPED", tmp_path / "old/share/dws/systemd")
    assert units.edits_in_conflict(tmp_path / "new") == [unit] * is_conflict

    monkeypatch.setattr(units, "PREFIX", tmp_path / "new")
    units.install_units(tmp_path / "old")
    assert unit.read_text() == afterwards and masked.is_symlink()
