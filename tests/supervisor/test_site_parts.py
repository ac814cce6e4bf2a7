"""The parts in which the supervisor uploads the initial site."""

from pathlib import Path

import pytest

from dws.sdk.inputs.file_scan import PlannedFile
from dws.supervisor.supervisor import site_parts


@pytest.mark.parametrize(
    ("names", "parts"),
    [
        ("", [""]),
        ("/a", ["/a"]),
        ("/a /b /c", ["/a /c", "/b"]),
        ("/a /b/_headers /b/secret /_headers", ["/b/_headers /_headers", "/a", "/b/secret"]),
    ],
)
def test_every_file_is_uploaded_once_and_passwords_come_first(names, parts):
    files = [PlannedFile(name, Path(name), 1) for name in names.split()]
    assert [" ".join(file[0] for file in part) for part in site_parts(files, 2)] == parts
