"""Which names are hidden, and how an owner publishes such a file."""

import pytest

import dws
from dws.access.hidden_files import is_hidden, is_named
from dws.filesystem import DwsFileSystem
from dws.sdk.inputs.file_scan import HiddenFiles, scan_tree
from tests.web.console.api_client import fetch, tree

KEY = b"-----BEGIN PRIVATE KEY-----\nAAAA\n"
HIDDEN = """
    .env .git/config a/.DS_Store .well-known/.x .well-known.bak/a .zarray/a prod.env PROD.ENV a.env.gz
    a.env.bak.br a.env~ a.env.local id_rsa keys/id_ed25519_github ssh_host_rsa_key privkey2.pem private.key
    tls/server.key a.ppk a.p12 terraform.tfstate.backup
"""
ORDINARY = """
    index.html .well-known .well-known/security.txt a/.zarray .zattrs.gz id_rsa.pub id_rsa-cert.pub id_rsa_pub
    valid_rsa id_rsa.html ca.pem public-key.pem fullchain.pem gpg.key example.env process.env.html env
    process.env/index.html a.envelope
"""


@pytest.mark.parametrize("path", [*HIDDEN.split(), *ORDINARY.split()])
def test_name_decides_whether_a_file_is_hidden(path):
    assert is_hidden(f"/{path}") == (path in HIDDEN.split())


@pytest.mark.parametrize(("exclude", "include_hidden", "added"), [
    ([], False, ""), ([], True, ".git/HEAD .git/config a.env sub/.x/y"), ([], ["a.env"], "a.env"),
    ([], ["./.git/config"], ".git/config"), ([], ["/s/sub/.x/y"], "sub/.x/y"),
    (["!.git/"], False, ".git/HEAD .git/config"), (["!*.env"], False, "a.env"), (["!/sub/"], False, ""),
])  # fmt: skip
def test_scan_leaves_out_unnamed_hidden_files_but_no_stray_key(tmp_path, exclude, include_hidden, added):
    files = dict.fromkeys((".git/HEAD", ".git/config", "a.env", "sub/.x/y", ".zarray"), b"x") | {
        "id_rsa": KEY
    }
    hidden = HiddenFiles(exclude, include_hidden=include_hidden)
    plan = scan_tree(tree(tmp_path, files), "/s", exclude=exclude, skips_hidden=hidden.skips)
    assert {it.name.removeprefix("/s/") for it in plan} == {".zarray", "id_rsa", *added.split()}


def named(cluster, name):
    return is_named(cluster.admin.stat([name])[0].record)


@pytest.mark.slow
def test_file_is_named_only_by_its_owner_in_a_public_place(shared_cluster, tmp_path):
    cluster, admin, local = shared_cluster, shared_cluster.admin, tree(tmp_path, {".a": b"a", "b": b"b"})
    folder = f"/{(bucket := cluster.bucket())}"
    admin.upload(local, folder, include_hidden=True)
    assert not named(cluster, f"{folder}/.a")

    admin.set_bucket(bucket, public=True)
    cluster.command("put", local, "--to", folder, "--include-hidden")
    (local / ".a").write_bytes(b"new")
    cluster.command("put", local / ".a", "--to", folder)
    assert fetch(f"{cluster.gateway}{folder}/.a").body == b"new"

    fs = DwsFileSystem(admin.balancer, key=cluster.key())
    fs.copy(f"{folder}/.a", f"{folder}/.copied")
    fs.copy(f"{folder}/.a", f"{folder}/.named", include_hidden=True)
    assert "--include-hidden" in cluster.command("mv", f"{folder}/.a", f"{folder}/.moved").stderr
    assert [named(cluster, f"{folder}/{it}") for it in (".copied", ".named", ".moved")] == [
        False,
        True,
        False,
    ]


@pytest.mark.slow
@pytest.mark.parametrize("include_hidden", [False, True])
def test_console_names_a_hidden_file_on_request(shared_cluster, include_hidden):
    bucket = shared_cluster.bucket(public=True)
    token = shared_cluster.admin.create_access_key(bucket, write=[f"/{bucket}"]).token
    url = f"{shared_cluster.console}/api/files/{bucket}/.a?include_hidden={include_hidden}"
    assert fetch(url, method="PUT", body=b"a", headers={"Authorization": f"Bearer {token}"}).status == 201
    assert named(shared_cluster, f"/{bucket}/.a") == include_hidden


@pytest.mark.slow
@pytest.mark.parametrize("path", ["a.txt", "id_rsa"])
@pytest.mark.parametrize("way", ["upload", "deploy"])
def test_accepted_secret_needs_consent_again_only_if_it_changes(shared_cluster, tmp_path, way, path):
    admin, folder = shared_cluster.admin, f"/{shared_cluster.bucket(public=True)}"
    local, site = tree(tmp_path, {"index.html": b"home", path: KEY}), dws.Site(admin, folder)
    publish = site.deploy if way == "deploy" else lambda it, **options: admin.upload(it, folder, **options)
    publish(local, allow_secret=[path])
    for number in range(2):
        publish(tree(tmp_path, {"index.html": b"%d" % number}))
    assert fetch(f"{shared_cluster.gateway}{folder}/{path}").body == KEY
    with pytest.raises(dws.Unsafe, match="private keys"):
        publish(tree(tmp_path, {path: KEY + b"B"}))
