"""Which files count as secrets, and which ordinary files do not."""

import gzip
import json
from datetime import UTC, datetime

import lmdb
import pytest

from dws.access.secret_files import HEAD_BYTES, Secret, secret_hazards, secret_in
from dws.auth import tokens
from dws.auth.keys import ClusterKeys
from dws.auth.sealing import new_credentials
from dws.hazards import Consent, Unsafe, require_accepted
from dws.host.joining.admission import Invitation
from dws.tenancy.records import Grant
from patterns.address import Address

NOW = datetime(2027, 1, 1, tzinfo=UTC)
KEYS = ClusterKeys.new(NOW)
KEY_ID, KEY_SECRET = new_credentials()
WRITE_TOKEN = tokens.issue(Grant(("/www/",), (), 2e9), KEYS.secrets[0])
READ_TOKEN = tokens.issue(Grant((), ("/www/",), 2e9), KEYS.secrets[0])
RECOVERY_KEY = "AGE-SECRET-KEY-1" + "Q7" * 29
BODY = ("MIIE" * 16 + "\n") * 20
PRIVATE_KEY = f"-----BEGIN RSA PRIVATE KEY-----\n{BODY}-----END RSA PRIVATE KEY-----\n"
CERTIFICATE = f"-----BEGIN CERTIFICATE-----\n{BODY}-----END CERTIFICATE-----\n"
DUMP = "-- MySQL dump 10.13\nINSERT INTO users VALUES ('ann');\n"
TUTORIAL = (
    f"Save this:\n\n{PRIVATE_KEY}\n{DUMP}\nDB_PASSWORD=hunter2\n<?php echo 1;\n{RECOVERY_KEY}\n"
    "DWS_TOKEN=dwskey:ID:SECRET\n"
)

OWN = {
    "access key": f"DWS_TOKEN=dwskey:{KEY_ID}:{KEY_SECRET}\n",
    "access key for S3": f"[default]\naws_access_key_id = {KEY_ID}\naws_secret_access_key = {KEY_SECRET}\n",
    "imported access key": "dwskey:minio:hunter2hunter2",
    "write token": WRITE_TOKEN,
    "read token": READ_TOKEN,
    "client key": KEYS.client("admin", NOW).line(),
    "key file": KEYS.text(),
    "recovery key": f"{RECOVERY_KEY}\n",
    "invitation": Invitation((Address.parse("a:1"),), bytes(32), bytes(16)).line(),
    "cluster secret": "DWS_CLUSTER_SECRET=correct-horse\n",
}
FILES = [
    ("dws.toml", 'gateway = "https://dws.example.org"\ntoken = "anything"\n', Secret.OWN),
    ("assets/index.js", f'const token = "{WRITE_TOKEN}";', Secret.OWN),
    ("logins.json", json.dumps({"token": f"dwskey:{KEY_ID}:{KEY_SECRET}"}), Secret.OWN),
    ("recovery.md", f"{RECOVERY_KEY}\n", Secret.OWN),
    ("logo.html", PRIVATE_KEY, Secret.KEY),
    ("site.pem", CERTIFICATE * 3 + PRIVATE_KEY, Secret.KEY),
    ("values.yaml", "key: |\n  " + PRIVATE_KEY.replace("\n", "\n  "), Secret.KEY),
    ("google.json", json.dumps({"type": "service_account", "private_key": PRIVATE_KEY}), Secret.KEY),
    ("client.p12", b"0\x82\0", Secret.KEY),
    ("prod.env", "DATABASE_URL=postgres://ann:hunter2@db/shop", Secret.CREDENTIALS),
    ("app/.env.local", "export A='b'", Secret.CREDENTIALS),
    ("settings.txt", "# production\nHOST=db\n\nDB_PASSWORD=hunter2\n", Secret.CREDENTIALS),
    ("credentials", f"[default]\naws_secret_access_key = {'aB3/' * 10}", Secret.CREDENTIALS),
    (".git-credentials", "https://ann:hunter2@example.org", Secret.CREDENTIALS),
    (".git/config", "[http]\n\textraheader = AUTHORIZATION: basic eA==", Secret.CREDENTIALS),
    ("state.json", '{\n "version": 4,\n "terraform_version": "1.9"', Secret.CREDENTIALS),
    ("data.bin", b"SQLite format 3\0", Secret.DATABASE),
    ("a.txt", DUMP, Secret.DATABASE),
    ("a.gz", gzip.compress(b"--\n-- PostgreSQL database dump\n--\n"), Secret.DATABASE),
    ("a.sql", "/*M!999999\\- enable the sandbox mode */ \n-- MariaDB dump 10.19", Secret.DATABASE),
    ("backup-1.sql", "BEGIN;\nINSERT INTO users VALUES (1);", Secret.DATABASE),
    ("config.inc", "<?php $password = 'hunter2';", Secret.SERVER_CODE),
    ("page.PHP", "<html><?php echo 1 ?>", Secret.SERVER_CODE),
    ("functions/api.js", "export async function onRequestGet() {}", Secret.SERVER_CODE),
    ("_worker.js", "export default {}", Secret.SERVER_CODE),
    ("guide.html", f"<pre>\n{TUTORIAL}</pre>", None),
    ("_sources/guide.rst.txt", TUTORIAL, None),
    ("guide.md", TUTORIAL, None),
    ("guide.html.gz", gzip.compress(TUTORIAL.encode()), None),
    ("search/search_index.json", json.dumps({"docs": [{"text": TUTORIAL}]}), None),
    ("searchindex.js", f"Search.setIndex({json.dumps(TUTORIAL)})", None),
    ("links.html", f'<a href="/report.pdf?token={READ_TOKEN}">', None),
    ("howto.txt", "A key looks like this:\n-----BEGIN PRIVATE KEY-----\n...\n", None),
    ("install.sh", "#!/bin/sh\nAPI_TOKEN=none\necho done\n", None),
    ("schema.sql", "CREATE TABLE users (name text);\nINSERT INTO users VALUES ('ann');", None),
    ("chain.pem", CERTIFICATE, None),
    ("key.asc", f"-----BEGIN PGP PUBLIC KEY BLOCK-----\n\n{BODY}", None),
    ("dists/stable/main/Packages.gz", gzip.compress(b"Package: mysql-dump\n"), None),
    ("pool/php_8.deb", b"!<arch>\ndebian-binary\0", None),
    ("broken.gz", b"\x1f\x8b not gzip", None),
    (".env.example", "DB_PASSWORD=change-me", None),
    ("empty.env", "DB_PASSWORD=\nTOKEN=''\n", None),
    ("dws.toml", 'gateway = "https://dws.example.org"\n# token = "x"\n', None),
    ("exported.php", "<!doctype html>", None),
    ("functions/sum.js", "export const sum = (a, b) => a + b;", None),
]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("kind", OWN)
def test_credential_of_dws_is_recognized_under_any_name(kind, encoding):
    assert secret_in("notes.txt", OWN[kind].encode(encoding)) is Secret.OWN


@pytest.mark.parametrize(("name", "content", "expected"), FILES, ids=[it[0] for it in FILES])
def test_file_is_judged_by_its_content(name, content, expected):
    data = content if isinstance(content, bytes) else content.encode()
    assert secret_in(name, data[:HEAD_BYTES]) is expected


def test_refusal_names_the_whole_of_a_data_directory_or_a_backup(tmp_path):
    lmdb.open(str(tmp_path / "file"), subdir=False).close()
    database = (tmp_path / "file").read_bytes()[:HEAD_BYTES]
    files = {
        "data/webserver/store.mdb": database, "data/balancer/catalog.mdb": database,
        "data/supervisor.lock": b"", "web-1/store.mdb": database, "other/supervisor.lock": b"",
        "usb/manifests/20270105T083000Z.jsonl": b'{"format":1}', "shop/catalog.mdb": b"Standard Jet DB",
    }  # fmt: skip
    [hazard] = secret_hazards(files.items())
    assert (hazard.names, hazard.option) == (["data/", "usb/", "web-1/"], "")


def test_named_secret_is_accepted_unless_it_is_a_credential_of_dws():
    hazards = secret_hazards([("a.pem", PRIVATE_KEY.encode()), ("b", WRITE_TOKEN.encode()), ("c", b"text")])
    with pytest.raises(Unsafe) as refusal:
        require_accepted(hazards, Consent.of(["a.pem", "b"]))
    assert [(it.reason, it.names) for it in refusal.value.hazards] == [("secret", ["b"])]
