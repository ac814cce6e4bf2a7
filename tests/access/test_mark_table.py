"""Who may change marks, and what `dws why` and doctor say about them."""

import json

import pytest

from dws.protocol.roles import CLIENT_ROLES
from dws.tenancy.records import Rule
from tests.access.tables import assert_table
from tests.sdk.test_password_review import Shop

pytestmark = pytest.mark.slow


def test_only_admins_change_marks(shared_cluster):
    cluster, rows = shared_cluster, [["command", *CLIENT_ROLES]]
    keys = [{"DWS_KEY": cluster.key(role).line(), "DWS_KEYS": None} for role in CLIENT_ROLES]
    address = f"/{cluster.bucket(public=True)}/logos/"
    for line in ("add ADDRESS", "ls", "rm ADDRESS"):
        words = line.replace("ADDRESS", address).split()
        results = (cluster.command("mark", *words, env=env, check=False) for env in keys)
        rows.append([f"dws mark {line}", *(str(it.exit_code) for it in results)])
    assert_table("mark_commands.txt", rows)


def test_why_explains_a_withheld_file_and_then_its_mark(shared_cluster, tmp_path):
    shop, admin = Shop(shared_cluster, tmp_path), shared_cluster.admin
    admin.add_domain(other := f"other.{shop.host}", to=shop.folder)
    admin.set_domain(shop.host, rules=[Rule(path="/members", block=True)], allow_public=True)

    def why() -> list[tuple[str, str]]:
        printed = shared_cluster.command("why", f"{other}/members/list.csv", "--json").stdout
        return [(it["kind"], it["source"]) for it in json.loads(printed)[:-1]]

    assert why() == [("mark", f"the mark of {other}/members")]
    admin.remove_mark(f"https://{other}/members/")
    assert why() == [
        ("withheld", f"rule 1 of {shop.host} (/members) guards it, and this address has no guard")
    ]
    notices = json.loads(shared_cluster.command("doctor", "--json", check=False).stdout)["notices"]
    assert ("guarded-withheld", f"{other}/members") in [(it["code"], it["where"]) for it in notices]
    admin.remove_domain(other)
