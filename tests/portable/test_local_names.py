"""Page names as file names on Windows, and Windows' paths as arguments."""

import ntpath
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.sdk.inputs.local_names import file_identity, windows_name_error
from dws.settings import paths

UNFIT = ["a\\b", "C:", "a:b", "a*", 'a"', "a.", ".. ", "CON", "nul .tar.gz", "com¹", "GIT~1", "😀" * 128]
UNFIT += ["Icon\r", "a\tb"]


@pytest.mark.parametrize("name", UNFIT)
def test_windows_refuses_names_that_it_would_misread(name):
    assert windows_name_error(name)


@pytest.mark.parametrize("name", ["console", "com10", ".env", "a b", "[id].js", "vendors~1.js", "日" * 255])
def test_windows_accepts_ordinary_names(name):
    assert windows_name_error(name) == ""


@given(st.lists(st.text("aC.:\\ ", min_size=1, max_size=4), min_size=5))
def test_accepted_names_stay_inside_the_target_directory(segments):
    accepted = [it for it in segments if not windows_name_error(it)]
    assert ntpath.normpath(ntpath.join("D:\\out", *accepted)).split("\\") == ["D:", "out", *accepted]


def test_linux_keeps_similar_names_apart(tmp_path):
    assert len(set(map(file_identity(tmp_path / "new"), ["a", "A", "\xe9", "e\u0301"]))) == 4
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("path", ["C:\\site", "c:/site", "D:site", "\\\\server\\share"])
def test_drives_and_shares_are_local_only_on_windows(path, monkeypatch):
    with pytest.raises(ValueError, match="only a local path"):
        paths.parse_path_text(path, is_directory=True)
    monkeypatch.setattr(paths, "sys", SimpleNamespace(platform="win32"))
    assert paths.parse_path_text(path, is_directory=True) == path
