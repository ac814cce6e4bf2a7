"""A public access block stays in force through the features that rewrite a bucket's record."""

from contextlib import closing

import pytest

from dws.errors import Refused
from dws.tenancy.records.buckets import BLOCK_SETTINGS
from tests.support.launcher.launch import launch
from tests.web.s3.boto import connect
from tests.web.s3.sender import named_sender

pytestmark = pytest.mark.slow


def blocked_bucket(cluster):
    name, block = cluster.bucket(), dict.fromkeys(BLOCK_SETTINGS, True)
    with closing(connect(named_sender(cluster, write=["/"]))) as s3:
        s3.put_public_access_block(Bucket=name, PublicAccessBlockConfiguration=block)
    return name


def test_restored_bucket_keeps_its_block(tmp_path):
    with launch(tmp_path / "lost") as lost:
        name = blocked_bucket(lost)
        lost.command("backup", tmp_path / "backup")
    with launch(tmp_path / "new") as cluster:
        cluster.command("restore", tmp_path / "backup")
        with pytest.raises(Refused, match="public access block"):
            cluster.admin.set_bucket(name, public=True)
        with pytest.raises(Refused, match="public access block"):
            cluster.admin.add_domain("blocked.test", to=f"/{name}/", allow_public=True)


def test_block_is_audited_and_outlasts_a_file(shared_cluster, tmp_path):
    admin, name, file = shared_cluster.admin, blocked_bucket(shared_cluster), tmp_path / "site.toml"
    assert "access block BlockPublicAcls" in [it for it in admin.audit_log() if it.target == name][-1].detail
    file.write_text(f'name = "{name}"\n[buckets.{name}]\nquota = "1GiB"\n')
    shared_cluster.command("apply", file)
    assert admin.bucket(name).settings.access_block == BLOCK_SETTINGS
    file.write_text(f"{file.read_text()}public = true\n")
    assert "public access block" in shared_cluster.command("apply", file, check=False).stderr
