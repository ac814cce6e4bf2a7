"""Which client roles can export the configuration, and plan or apply a file."""

import pytest

from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.support.launcher.cluster import new_name

pytestmark = pytest.mark.slow


def test_only_the_admin_role_applies_a_file(shared_cluster, tmp_path):
    keys = [shared_cluster.key(role).line() for role in CLIENT_ROLES]
    rows, path, name = [["command", *CLIENT_ROLES]], tmp_path / "cluster.toml", new_name()
    path.write_text(f'name = "{name}"\n[buckets.{name}]')
    for line in ("export", "apply FILE --dry-run", "apply FILE"):
        words = line.replace("FILE", str(path)).split()
        results = (
            shared_cluster.command(*words, env={"DWS_KEY": it, "DWS_KEYS": None}, check=False) for it in keys
        )
        rows.append([f"dws {line}", *(str(it.exit_code) for it in results)])
    assert_table("apply_commands.txt", rows)
    assert shared_cluster.admin.bulk_changes() == []
