"""`dws-loadgen sizing` on a small cluster."""

from contextlib import closing

import pytest
from click.testing import CliRunner

from dws.balancer.metadata.consistency import check_catalog
from dws.stores.catalog.catalog_store import LmdbCatalogStore
from dws.stores.catalog.replay import replayed
from loadgen.cli import cli
from loadgen.sizing import pages


def run(directory, *steps):
    only = [word for step in steps for word in ("--only", step)]
    return CliRunner().invoke(cli, ["sizing", str(directory), "--pages", "1000", *only])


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


@pytest.mark.slow
def test_filled_catalog_knows_both_copies_of_each_page(tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "_COMMIT_PAGES", 40)
    pages.create_cluster(tmp_path, 100)
    with closing(LmdbCatalogStore(tmp_path / "balancer")) as store, store.file.rows() as rows:
        check_catalog(catalog := replayed(rows))
        assert [len(entry.holders) for entry in catalog.pages.values()] == [2] * 100
