"""Who can use the backup commands, and who can read and change the records of backups.

The expected exit codes and statuses are in backup_commands.txt and backup_requests.txt. A star marks an
answer that reveals the target of the backups.
"""

import time

import pytest

import dws
from dws.backup.archive import writable
from dws.cli import exits
from dws.protocol.names import BACKUP_KEY_PAGE, BACKUP_PREFIX
from dws.protocol.roles import CLIENT_ROLES
from dws.tenancy.records.backups import LINEAGE_PAGE, SCHEDULE_PAGE, SCHEDULED_RESULTS_PAGE
from tests.access.tables import assert_table
from tests.support.launcher.launch import launch
from tests.support.minio_server import minio_server
from tests.support.waiting import until
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow

TARGET_FOLDER = "secret-place"
RECORDS = (BACKUP_KEY_PAGE, SCHEDULE_PAGE, SCHEDULED_RESULTS_PAGE, LINEAGE_PAGE)
#: The tunnel precedes the admin client key, so that it still finds a schedule to turn off.
CLIENTS = ("read", "write", "tunnel", "admin")
#: Each key is for all folders, which is the most that a customer can have.
ACCESS_KEYS = {"read": {"read": ["/"]}, "write": {"write": ["/"]}, "admin": {"admin": True}}
REQUESTS = (
    "gateway GET /_dws/metrics", "gateway GET /_dws/status", "console GET /api/backup",
    f"console GET /api/folder?path={BACKUP_PREFIX}", f"console GET /api/versions?name={SCHEDULE_PAGE}",
    *(
        f"{node} {method} {route}{page}"
        for node, route in (("gateway", ""), ("console", "/api/files"))
        for method in ("GET", "PUT", "DELETE")
        for page in RECORDS
    ),
)  # fmt: skip
#: The order matters: the schedule is off before other backups need the target's lock.
COMMANDS = (
    "status", "backup-schedule show", "backup-schedule set TARGET", "backup-schedule run",
    "backup-schedule run --take-over -y", "backup-schedule off", "backup TARGET", "backup FOREIGN",
    "backup FOREIGN --take-over -y", "backup-key --replace",
)  # fmt: skip


def cell(code, answer):
    return f"{code}{'*' * (TARGET_FOLDER in answer)}"


def request_rows(cluster):
    tokens = [cluster.admin.create_access_key(name, **grant).token for name, grant in ACCESS_KEYS.items()]
    headers = [{}, *({"Authorization": f"Bearer {token}"} for token in tokens)]
    yield ["request", "none", *ACCESS_KEYS]
    for request in REQUESTS:
        node, method, path = request.split()
        url, body = getattr(cluster, node) + path, b"x" if method == "PUT" else None
        replies = (fetch(url, method, body, each) for each in headers)
        yield [request, *(cell(it.status, f"{it.headers}{it.body}") for it in replies)]


def command_rows(cluster, target, variables):
    keys = (cluster.command("keys", "show", role).stdout.strip() for role in CLIENT_ROLES)
    environments = [*(variables | {"DWS_KEY": key, "DWS_KEYS": None} for key in keys), variables]
    environments.insert(-2, cluster.laptop_environment | variables)
    with writable(cluster.directory / "foreign") as foreign:
        foreign.finish(*foreign.write_manifest("another cluster", iter(())))
    yield ["command", *CLIENTS, "key file"]
    for line in COMMANDS:
        words = line.replace("TARGET", target).replace("FOREIGN", foreign.location).split()
        results = (cluster.command(*words, env=it, check=False) for it in environments)
        yield [f"dws {line}", *(cell(it.exit_code, it.output) for it in results)]
    for page in RECORDS:
        for label, is_conditional in (("put", False), ("conditional put", True)):
            yield [
                f"{label} {page}",
                *(str(put(cluster, it, page, is_conditional)) for it in CLIENTS),
                "-",
            ]


def put(cluster, role, page, is_conditional):
    """Overwrite a record through the Python client, and return the exit code for the outcome."""
    with cluster.tunnel_client() if role == "tunnel" else cluster.client(key=cluster.key(role)) as client:
        [stored] = client.stat([page])
        try:
            client.put({page: b"x"}, conditions={page: stored.record.version} if is_conditional else None)
        except dws.errors.DwsError as error:
            return exits.code_of(error)
    return exits.OK


def test_backup_commands_and_records_follow_their_tables(tmp_path, tmp_path_factory):
    with minio_server(tmp_path_factory.mktemp("minio")) as minio, launch(tmp_path) as cluster:
        target = f"s3://{minio.bucket()}/{TARGET_FOLDER}"
        variables = minio.environment | {"DWS_TIMEOUT_S": "120"}
        an_hour_ago = time.strftime("%H:%M", time.gmtime(time.time() - 3600))
        cluster.command("backup-key", env=variables)
        cluster.command("backup-schedule", "set", target, "--at", an_hour_ago, env=variables)
        metrics = f"{cluster.gateway}/_dws/metrics"
        until(lambda: b'dws_backup_state{state="ok"} 1' in fetch(metrics).body, "the first backup")
        assert_table("backup_requests.txt", list(request_rows(cluster)))
        assert_table("backup_commands.txt", list(command_rows(cluster, target, variables)))
