"""`dws backup` records its result for `dws status` and `dws doctor`, and never depends on that record."""

import pytest

from dws.protocol.roles import READ, WRITE
from tests.cluster.backups.test_config_backup import dws, dws_json
from tests.support.launcher.launch import NodeCluster, launch


@pytest.mark.slow
def test_manual_backups_are_recorded_whenever_that_is_possible(tmp_path):
    def health():
        return dws_json(running, "status", role=READ)[1]["backup"]

    target, foreign = tmp_path / "backups", tmp_path / "documents"
    foreign.mkdir()
    (foreign / "letter.txt").touch()
    with launch(tmp_path, layout=NodeCluster, keys=True, restart_s=0) as running:
        for role in (READ, WRITE):
            done = dws(running, "backup", target, role=role)
            assert done.exit_code == 0 and "warning" not in done.stderr
        assert health()["state"] == "none"

        name = dws_json(running, "backup", target)[1]["backup"]
        assert f"\nbackup    the last backup, to {target}, succeeded " in dws(running, "status").stdout

        failed = dws(running, "backup", foreign)
        recorded = health()
        assert (recorded["state"], recorded["last_good"]["name"]) == ("failed", name)
        assert recorded["last"]["error"] in failed.stderr
        assert "backup-failed" in [it["code"] for it in dws_json(running, "doctor", role=READ)[1]["notices"]]

        running.kill(*running.webservers)
        for server in running.webservers:
            running.wait_state(server, "dead")
        done = dws(running, "backup", target)
        assert done.exit_code == 0 and "the result was not recorded" in done.stderr
        assert health()["last"] == recorded["last"]
