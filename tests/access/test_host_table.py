"""The exit codes of the commands that change hosts. They need the key file, and no client key is enough."""

import pytest

from tests.access.tables import assert_table
from tests.support.launcher.launch import launch

ROLES = ("read", "write", "admin")
COMMANDS = ("config show", "config set last_known_s=1h", "config unset last_known_s", "host renumber ADDRESS")


@pytest.mark.slow
def test_host_commands_match_the_table(tmp_path):
    with launch(tmp_path) as cluster:
        [host] = cluster.hosts
        keys = [host.command("keys", "show", role).stdout.strip() for role in ROLES]
        callers = [{"DWS_KEYS": None, "DWS_KEY": key, "DWS_BALANCER": cluster.endpoint} for key in keys]
        rows = [["command", *ROLES, "key file"]]
        for command in COMMANDS:
            words = command.replace("ADDRESS", host.address).split()
            results = [host.command(*words, env=it, check=False) for it in (*callers, {})]
            rows.append([f"dws {command}", *(str(it.exit_code) for it in results)])
    assert_table("host_commands.txt", rows)
