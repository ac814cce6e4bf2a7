"""`dws-loadgen sizing` on a small cluster."""

import pytest
from click.testing import CliRunner

from loadgen.sizing.cli import sizing


def run(directory, *steps):
    only = [word for step in steps for word in ("--only", step)]
    return CliRunner().invoke(sizing, [str(directory), "--pages", "1000", *only])


@pytest.mark.parametrize(("step", "error"), [("fill", "is not empty"), ("rm", "was not created by")])
def test_a_directory_with_other_data_is_refused(tmp_path, step, error):
    (tmp_path / "balancer").mkdir()
    result = run(tmp_path, step)
    assert result.exit_code == 2 and error in result.output
    assert [path.name for path in tmp_path.rglob("*")] == ["balancer"]


@pytest.mark.slow
def test_the_pages_of_a_filled_cluster_are_read_after_each_restart(tmp_path):
    result = run(tmp_path, "fill", "restart")
    assert result.exit_code == 0, result.output
    assert "restart after SIGKILL" in result.output and "loading the catalog alone" in result.output
