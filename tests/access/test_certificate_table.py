"""Who can manage the credentials for certificates. A star marks an answer that has a secret."""

import pytest

from dws.protocol.names import AUDIT_PREFIX, CONFIG_PREFIX
from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.support.launcher.launch import launch

pytestmark = pytest.mark.slow

SECRET = "aHVudGVyMi1odW50ZXIy"
LINES = "dns add example.org RFC_2136", "dns ls --json", "dns rm example.org", "bind kid", "bind --remove"


def command_rows(cluster):
    keys = [{"DWS_KEY": cluster.key(role).line(), "DWS_KEYS": None} for role in CLIENT_ROLES]
    yield ["command", *CLIENT_ROLES]
    for line in LINES:
        words = line.replace("RFC_2136", "rfc2136 server=127.0.0.1 key_name=dws secret").split()
        results = (cluster.command("cert", *words, env=env, input=SECRET, check=False) for env in keys)
        yield [f"dws cert {line}", *(f"{it.exit_code}{'*' * (SECRET in it.output)}" for it in results)]
        pages = [it for prefix in (CONFIG_PREFIX, AUDIT_PREFIX) for it in cluster.admin.list(prefix)]
        assert SECRET not in repr([pages, cluster.admin.get_many([it.name for it in pages])])


def test_credentials_for_certificates_follow_their_table(tmp_path):
    with launch(tmp_path) as cluster:
        assert_table("certificate_commands.txt", list(command_rows(cluster)))
