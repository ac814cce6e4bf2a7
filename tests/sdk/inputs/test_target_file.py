"""What a download keeps of the local file that it replaces."""

import errno
import os
import struct
from contextlib import closing
from unittest.mock import Mock

import pytest

from dws.sdk.inputs.target_file import TargetFile

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")


def download(path, **options):
    with closing(TargetFile(path, **options)) as target:
        target.open().write(b"new")
        target.commit()
    assert path.read_text() == "new" and not list(path.parent.glob("*.part"))


@pytest.fixture
def old(tmp_path):
    (path := tmp_path / "old").write_text("old content")
    return path


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("mode", [0o600, 0o400, 0o666, 0o755, 0o4755], ids=oct)
def test_file_keeps_its_mode_and_is_replaced_atomically(old, mode, is_named):
    old.chmod(mode)
    with old.open() as reader:
        download(old, is_named=is_named)
        assert (old.stat().st_mode & 0o7777, reader.read()) == (mode & 0o777, "old content")


def test_unfinished_replacement_is_private(old):
    with closing(TargetFile(old)) as target:
        assert os.fstat(target.open().fileno()).st_mode & 0o077 == 0
    assert (old.read_text(), list(old.parent.iterdir())) == ("old content", [old])


@pytest.mark.parametrize("link", [os.symlink, os.link])
@pytest.mark.parametrize(("is_named", "content"), [(True, "new"), (False, "old content")])
def test_only_a_named_link_is_followed(old, link, is_named, content):
    old.chmod(0o600)
    link(old, path := old.with_name("link"))
    download(path, is_named=is_named)
    assert (old.read_text(), path.stat().st_mode & 0o777) == (content, 0o600)


def test_listed_link_to_a_device_is_replaced(tmp_path):
    (path := tmp_path / "link").symlink_to(os.devnull)
    download(path, is_named=False)


def test_named_broken_link_is_refused(tmp_path):
    (path := tmp_path / "link").symlink_to("nothing")
    with pytest.raises(FileNotFoundError, match="broken symbolic link"):
        download(path)


def test_open_descriptor_receives_the_content(old):
    with old.open() as file:
        download(old / f"/dev/fd/{file.fileno()}")
        assert file.read() == "new"


@pytest.mark.parametrize(("call", "code"), [("replace", errno.EBUSY), ("open", errno.EACCES)])
def test_file_is_overwritten_if_it_is_mounted_or_its_directory_is_read_only(old, monkeypatch, call, code):
    real = getattr(os, call)

    def refuse(path, *arguments, **options):
        if str(path).endswith(".part"):
            raise OSError(code, os.strerror(code))
        return real(path, *arguments, **options)

    monkeypatch.setattr(os, call, refuse)
    download(old)


@needs_root
@pytest.mark.parametrize(
    ("may_chown", "is_named", "expected"),
    [(True, False, (7, 8, 0o660)), (False, True, (7, 8, 0o660)), (False, False, (0, 0, 0o600))],
)
def test_file_keeps_its_owner_or_gives_no_other_group_access(old, monkeypatch, may_chown, is_named, expected):
    os.chown(old, 7, 8)
    old.chmod(0o660)
    if not may_chown:
        monkeypatch.setattr(os, "fchown", Mock(side_effect=PermissionError))
    download(old, is_named=is_named)
    assert (old.stat().st_uid, old.stat().st_gid, old.stat().st_mode & 0o777) == expected


@pytest.mark.parametrize("kind", ["access", "default"])
def test_file_neither_loses_nor_inherits_an_access_control_list(old, kind):
    owner, user_7, group, mask, others = (1, 6, -1), (2, 4, 7), (4, 0, -1), (16, 4, -1), (32, 0, -1)
    acl = b"\2\0\0\0" + b"".join(struct.pack("<HHi", *it) for it in (owner, user_7, group, mask, others))
    try:
        os.setxattr(old if kind == "access" else old.parent, f"system.posix_acl_{kind}", acl)
    except OSError as error:
        pytest.skip(f"the file system has no access control lists: {error}")
    before = {it: os.getxattr(old, it) for it in os.listxattr(old)}
    download(old)
    assert {it: os.getxattr(old, it) for it in os.listxattr(old)} == before
