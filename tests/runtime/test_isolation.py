"""A child process returns results and errors, and its crash is told apart from a kill."""

import signal
from contextlib import closing
from pathlib import Path

import pytest

from dws.errors import Refused
from dws.runtime.isolation import ChildCrashed, ChildExited, IsolatedProcess


def target_of(link: Path) -> Path:
    try:
        return link.readlink()
    except OSError as error:
        raise Refused("not a link") from error


def end_with(number: int) -> None:
    signal.raise_signal(number)


@pytest.mark.parametrize(("number", "error"), [(signal.SIGBUS, ChildCrashed), (signal.SIGKILL, ChildExited)])
def test_child_serves_calls_until_a_signal_ends_it(tmp_path, monkeypatch, number, error):
    # The child imports this file by its bare name.
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    for function in (target_of, end_with):
        monkeypatch.setattr(function, "__module__", Path(__file__).stem)
    with closing(IsolatedProcess()) as child:
        with pytest.raises(Refused, match=r"^not a link$") as raised:
            child.call(target_of, link := tmp_path / "link")
        assert isinstance(raised.value.__cause__, FileNotFoundError)
        monkeypatch.setattr("dws.runtime.isolation._RESUME_EVERY_MS", 10)
        child.call(end_with, signal.SIGSTOP)  # a suspended child is resumed
        link.symlink_to("\udcff")
        assert child.call(target_of, link=link) == Path("\udcff")
        for _ in range(2):
            with pytest.raises(ChildExited) as raised:
                child.call(end_with, number)
            assert raised.type is error
