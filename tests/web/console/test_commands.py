"""A customer sees only commands that their key can run. The tests run each of them in a shell."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import dws.web.console
from dws import Site
from tests.support.waiting import WITHIN_S
from tests.web.console.api_client import tree


def test_only_the_login_page_has_a_hard_coded_command():
    scripts = Path(dws.web.console.__file__).with_name("static").rglob("*.js")
    literal = re.compile(r"""(command\(|line: |line = |=> )["`](dws|aws|curl) """)
    assert [it.name for it in scripts if literal.search(it.read_text())] == ["login.js"]


def commands_on_all_pages(console, bucket):
    found = []
    for page, parameters in (
        ("files", {}), ("files", {"path": bucket}), ("files", {"name": f"{bucket}notes.txt"}), ("access", {}),
        ("files", {"path": bucket, "site": bucket, "release": 1}), ("history", {}), ("sites", {}),
        ("history", {"path": bucket}), ("sites", {"site": bucket}),
    ):  # fmt: skip
        console.go(page, **parameters)
        found += (it.text for it in console.all("[data-kind=command] code"))
    return found


@pytest.mark.slow
def test_customer_can_run_every_command_that_is_shown(console, cluster, client, bucket, customer, tmp_path):
    site = Site(client, bucket)
    for number, is_preview in enumerate((False, False, True, True), 1):
        site.deploy(tree(tmp_path / "it's built", {"index.html": b"%d" % number}), preview=is_preview)
    client.put({f"{bucket}notes.txt": b"notes"})

    def run(within):
        hint = console.all(f"{within} [data-kind=command] .sub")[-1].text
        token = hint.split()[-1].replace("YOUR_SECRET", customer.secret)
        environment = os.environ | {"DWS_TOKEN": token, "DWS_CONFIG": ""}
        script = f'dws() {{ "$0" -P -m dws "$@"; }}; {console.copyable("command", within)}'
        shell = ["sh", "-c", script, sys.executable]
        return subprocess.check_output(shell, env=environment, cwd=tmp_path, text=True, timeout=WITHIN_S)

    console.sign_in(client.create_access_key("cannot-deploy", write=[bucket]))
    assert commands_on_all_pages(console, bucket) == []

    console.sign_in(customer)
    assert commands_on_all_pages(console, bucket) == [f"dws releases {bucket} --gateway {cluster.gateway}"]
    assert "preview" in run("#view")
    console.photograph("customer-commands")

    for number, label in ((1, "Roll back to release 1"), (3, "Publish release 3")):
        console.click(label)
        console.sees(f"Release {number} is live")
        site.rollback(2)
        run("#notice")
        assert site.state().shown == number

    console.click("Remove release 4")
    console.sees("Remove preview 4?")
    assert "removed preview 4" in run("dialog")
    console.dismiss()

    console.click("Changes in release 2")
    console.sees_admin_command([], "dialog")
    console.dismiss("Close")

    folder = tmp_path / "it's built"
    for source in (folder, shutil.make_archive(tmp_path / "site", "zip", folder)):
        console.drop(source)
        console.command("dialog")
        assert f"release 5 of {bucket} is active" in run("dialog")
        console.settled()
        console.dismiss()
