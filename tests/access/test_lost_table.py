"""A host loses data. Who can accept the losses, and what stays protected until doctor is green."""

import json
import os
from contextlib import suppress

import psutil
import pytest

from dws.deploy.site import Site
from dws.protocol.messages import ALIVE, DEAD
from dws.protocol.names import ROSTER_PAGE
from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.support.launcher.launch import launch
from tests.support.waiting import until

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
        download = cluster.command("get", "-r", "/shop", "-o", tmp_path / "got", check=False)
        assert download.exit_code == 4 and "skipped /shop/new" in download.stderr
        assert {it.name: it.read_bytes() for it in (tmp_path / "got").iterdir()} == {"saved": b"saved"}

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


def test_damage_to_the_only_copy_is_explained_and_a_deploy_repairs_the_site(tmp_path):
    (source := tmp_path / "site").mkdir()
    for name, text in {"index.html": "soon damaged", "same.html": "soon damaged", "ok.html": "ok"}.items():
        (source / name).write_text(text)
    with launch(tmp_path / "cluster", disks=1, copies=1) as cluster:
        (site := Site(cluster.admin, "/www")).deploy(source)
        for segment in (cluster.data("webserver") / "segments").iterdir():
            with segment.open("r+b") as file:
                if (offset := file.read().find(b"soon damaged")) >= 0:
                    os.pwrite(file.fileno(), b"!", offset)
        blob = site.files()[0].page
        error = cluster.command("get", blob, check=False).stderr
        assert "damaged" in error and "dws lost ls" in error
        listed = cluster.command("lost", "ls")
        assert listed.stdout.split()[-1] == blob and "again:\n  /www/index.html\n" in listed.stderr
        [row] = json.loads(cluster.command("lost", "ls", "--json").stdout)
        assert (row["site"], row["files"]) == ("/www/", ["/www/index.html", "/www/same.html"])
        assert "stored again" in cluster.command("deploy", source, "--to", "/www").stdout
        assert cluster.admin.get(blob) == b"soon damaged"

        address = cluster.hosts[0].directory.balancers_file.read_text().strip()
        cluster.hosts[0].kill()
        error = cluster.hosts[0].command("doctor", "-b", address, "--timeout", "0.2s", check=False).stderr
        assert "the host does not answer" in error and "`dws host ls`" in error and "journalctl" in error
