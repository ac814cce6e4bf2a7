"""A host loses its disk. Who can accept the losses, and what stays protected until doctor is green."""

import json
from contextlib import suppress

import psutil
import pytest

from dws.protocol.messages import ALIVE, DEAD
from dws.protocol.names import ROSTER_PAGE
from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.launcher.launch import launch
from tests.waiting import until

pytestmark = pytest.mark.slow


def lose_disk(cluster, lost):
    def states():
        return [it.state for it in cluster.admin.status().servers]

    process = cluster.hosts[0].nodes()["webserver"]
    process.suspend()
    cluster.data("webserver").rename(lost)
    with suppress(psutil.NoSuchProcess):  # the agent also stops a web server whose disk is gone
        process.kill()
    until(lambda: states() == [DEAD], "the web server to count as dead")
    assert "may have copies" in cluster.command("lost", "accept", "-y", check=False).stderr
    cluster.command("node", "forget", cluster.admin.status().servers[0].name, "--force")
    until(lambda: states() == [ALIVE] and not cluster.admin.status().unavailable_pages, "a new web server")
    until(lambda: cluster.admin.stat([ROSTER_PAGE])[0].live_copies, "the host to store its roster again")


def command_rows(cluster):
    keys = [cluster.command("keys", "show", role).stdout.strip() for role in CLIENT_ROLES]
    yield ["command", *CLIENT_ROLES]
    for line in ("lost ls", "lost accept --dry-run", "lost accept --yes"):
        variables = ({"DWS_KEY": key, "DWS_KEYS": None} for key in keys)
        results = (cluster.command(*line.split(), "/shop/", env=it, check=False) for it in variables)
        yield [f"dws {line}", *(str(it.exit_code) for it in results)]


def test_only_an_admin_accepts_losses_and_doctor_turns_green(tmp_path):
    with launch(tmp_path, disks=1, copies=1, down_dead_s=1.0) as cluster:
        admin = cluster.admin

        def document(line):
            return json.loads(cluster.command(*line.split(), "--json", check=False).stdout)

        admin.put({"/shop/saved": b"saved"})
        cluster.command("backup", tmp_path / "backups")
        admin.create_bucket("team")
        admin.put({"/shop/new": b"new", "/team/_headers": b"/*\n  Basic-Auth: ann:secret\n"})
        settings = admin.bucket("team").settings
        lose_disk(cluster, tmp_path / "lost")
        cluster.command("restore", tmp_path / "backups")
        [problem] = document("doctor")["problems"]
        assert problem["text"].endswith(": /shop/new, /team/_headers")

        assert_table("lost_commands.txt", list(command_rows(cluster)))
        assert [it["target"] for it in document("audit") if it["action"] == "lost accept"] == ["/shop/"]
        assert "dws rm /team/_headers" in document("lost accept -y")["left"][0]
        assert [it["name"] for it in document("lost ls")] == ["/team/_headers"]

        admin.put({"/team/_headers": b"/*\n  Basic-Auth: ann:other\n"})
        assert document("doctor")["healthy"]
        assert document("lost accept -y")["versions"] == 1 and not admin.status().page_copies[0]
        assert admin.get("/shop/saved") == b"saved" and admin.bucket("team").settings == settings
        entries = {(it["action"], it["target"]) for it in document("audit")}
        assert {("bucket create", "team"), ("history purge", "/team/_headers")} <= entries
