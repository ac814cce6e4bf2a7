"""Who can list and free the space of unfinished uploads and earlier releases, also on a full host."""

import json
import os
import re
import shlex

import pytest

from dws.cli import exits, prompts
from dws.deploy.site import Site
from dws.protocol.limits import MIB
from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.cluster.actions import write_tree
from tests.pairs.readers import new_key, s3_client
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.sites.test_customers import send as send_http

pytestmark = pytest.mark.slow

COMMANDS = (
    "uploads", "abort-uploads --dry-run", "abort-uploads --yes", "prune-releases --dry-run",
    "prune-releases --yes",
)  # fmt: skip


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with launch(tmp_path_factory.mktemp("space"), "--quota", "8MiB", disks=1, copies=1, garbage_s=0.5) as it:
        yield it


def new_bucket(cluster, name):
    cluster.admin.create_bucket(name, history_s=0)
    return s3_client(cluster, new_key(cluster, name, f"/{name}/"))


def start_upload(send, name, size_bytes=1):
    upload = send.start_upload(name)
    assert send(f"PUT {upload}&partNumber=1", bytes(size_bytes)).status == 200
    return upload


def deploy(cluster, site, directory, size_bytes=8, **options):
    Site(cluster.admin, site).deploy(write_tree(directory, {"a.bin": os.urandom(size_bytes)}), **options)


def command_rows(cluster, directory):
    send = new_bucket(cluster, "table")
    keys = [cluster.command("keys", "show", role).stdout.strip() for role in CLIENT_ROLES]
    deploy(cluster, "/table", directory)
    yield ["command", *CLIENT_ROLES]
    for line in COMMANDS:
        row = [f"dws bucket {line}"]
        for key in keys:
            start_upload(send, "/table/a")
            deploy(cluster, "/table", directory)
            variables = {"DWS_KEY": key, "DWS_KEYS": None}
            result = cluster.command("bucket", *line.split(), "table", env=variables, check=False)
            row.append(str(result.exit_code))
        yield row


def test_only_writers_can_free_space(cluster, tmp_path):
    assert_table("space_commands.txt", list(command_rows(cluster, tmp_path)))


def test_abort_takes_only_the_selected_uploads_and_asks_about_running_ones(cluster, monkeypatch):
    def run(line, **options):
        return cluster.command("bucket", *line.split(), check=False, **options)

    def listed(bucket):
        return [(it["key"], it["size_bytes"]) for it in json.loads(run(f"uploads {bucket} --json").stdout)]

    send = new_bucket(cluster, "few")
    first, _ = start_upload(send, "/few/a", 3), start_upload(send, "/few/b", 4)
    start_upload(new_bucket(cluster, "few2"), "/few2/c")
    assert run("abort-uploads few").exit_code == exits.USAGE
    assert run("abort-uploads few unknown").exit_code == run("uploads unknown").exit_code == exits.NOT_FOUND
    assert "aborted 0" in run("abort-uploads few --older-than 1d").stdout
    monkeypatch.setattr(prompts, "has_terminal", lambda: True)
    assert run("abort-uploads few", input="n\n").exit_code == exits.FAILED
    assert listed("few") == [("a", 3), ("b", 4)]

    run(f"abort-uploads few {first.rpartition('=')[2]}", input="y\n")
    assert listed("few") == [("b", 4)] and send(f"PUT {first}&partNumber=2", b"late").code == "NoSuchUpload"
    monkeypatch.setattr("dws.bulk.unfinished_uploads.RUNNING_S", 0)
    assert run("abort-uploads few").exit_code == exits.OK
    assert listed("few") == [] and listed("few2") == [("c", 1)] and not cluster.admin.bucket("few").size_bytes


def follow_advice(cluster, send, name):
    """Upload a file that does not fit, run the first command in the error, and upload the file again."""
    refusal = send(f"PUT {name}", bytes(3 * MIB))
    assert refusal.code == "InsufficientStorage"
    command = re.search(r"`dws (.*?)`", refusal.texts("Message")[0])[1]
    assert command in cluster.command("status").stdout
    cluster.command(*shlex.split(command), "--yes")
    until(lambda: send(f"PUT {name}", bytes(3 * MIB)).status == 200, "the upload to fit")
    cluster.admin.remove([name])
    until(lambda: cluster.admin.status().servers[0].bytes_free > 6 * MIB, "the disk to free it")


def test_advice_frees_a_host_that_parts_have_filled(cluster):
    send = new_bucket(cluster, "parts")
    start_upload(send, "/parts/dump", 5 * MIB)
    assert "unfinished uploads 5.0 MiB" in cluster.command("bucket", "show", "parts").stdout
    follow_advice(cluster, send, "/parts/next")


def test_advice_frees_earlier_releases_and_keeps_the_active_one_and_previews(cluster, tmp_path):
    send, site = new_bucket(cluster, "sites"), Site(cluster.admin, "/sites/www")
    for size_bytes in (2 * MIB, 2 * MIB, MIB):
        deploy(cluster, site.prefix, tmp_path, size_bytes)
    deploy(cluster, site.prefix, tmp_path, preview=True)
    follow_advice(cluster, send, "/sites/next")
    assert [it.state for it in site.releases()] == ["shown", "preview"] and site.state().keep == 10
    assert len(cluster.admin.get(site.files()[0].page)) == MIB
    cluster.command("bucket", "rm", "-r", "--yes", "sites")
    until(lambda: cluster.admin.status().servers[0].bytes_free > 7 * MIB, "the disk to free the site")


def test_status_of_a_gateway_does_not_name_the_largest_bucket(cluster):
    cluster.admin.create_bucket("secret", history_s=0)
    cluster.admin.put({"/secret/a": bytes(MIB)})
    assert cluster.admin.status().space.folder == "secret"

    def space_with_the_file():
        answer = send_http(cluster.gateway, "/_dws/status", token=cluster.admin_token)
        space = json.loads(answer.body)["cluster"]["space"]
        return space["file_bytes"] >= MIB and space

    assert until(space_with_the_file, "a new status")["folder"] == ""
    cluster.admin.remove(["/secret/a"])
    until(lambda: cluster.admin.status().servers[0].bytes_free > 7 * MIB, "the disk to free the file")
