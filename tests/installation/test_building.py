"""The refusals of a build. tests/systemd/test_upgrade.py builds real environments."""

from pathlib import Path

import pytest

from dws.errors import DwsError
from dws.installation.building import new_environment
from dws.installation.environments import Environments


def test_build_is_refused_if_the_packages_do_not_fit_again(tmp_path: Path) -> None:
    (info := tmp_path / "dws/lib/python3.11/site-packages/dws_cluster-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Name: dws-cluster\nVersion: 1\n")
    (info / "RECORD").write_text("sparse,,\n" * 1024)
    with (info.parent / "sparse").open("wb") as file:
        file.truncate(1 << 40)
    environments = Environments(tmp_path / "dws")
    environments.settle()
    with pytest.raises(DwsError, match="MiB free"), new_environment(environments, "python3", None, print):
        pytest.fail("the environment was built")
    assert list(environments.directory.iterdir()) == [environments.current]
