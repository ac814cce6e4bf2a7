"""A command that finds nothing prints one line with the command that works."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.fake_client import tree
from tests.cluster.actions import Shell
from tests.support.launcher.commands import process_environment


@pytest.mark.parametrize(
    ("line", "code", "advice"),
    [
        ("get /shop/img", 3, "`dws get -r /shop/img -o img`"),
        ("get /shop/img/ -o out", 2, "`dws get -r /shop/img/ -o out/`"),
        ("rm /shop/img", 3, "`dws rm -r /shop/img`"),
        ("rm -r -y /shop/img/a.png/", 3, "leave out the final slash"),
        ("rm -r -y /shop /typo", 3, "no files found under /typo"),
        ("stat /shop", 3, "`dws stat -r /shop`"),
        ("ls /shop/imgs/new", 0, "`dws ls /shop/`"),
        ("ls /shop/*", 0, "`dws ls /shop/`"),
        ("rm -r -y /shop/*", 3, "`dws rm -r /shop/`"),
        ("ls s3://shop/img", 2, "did you mean /shop/img?"),
        ("get /shop/img/a.png .", 2, "`-o .`"),
        ("put site /shop/", 1, "--to /shop/"),
        ("put site --to s3://shop/", 2, "did you mean /shop/?"),
        ("mv /a /b /c --dry-run", 2, "`dws mv /a /c/ --dry-run`"),
        ("mv /shop/a b", 2, "did you mean /shop/b?"),
        ("get /shop/a /tmp/", 2, "`-o /tmp/`"),
        ("cp site/a /shop/b.txt", 2, "`dws put site/a --as /shop/b.txt`"),
        ("cat /shop/a", 2, "`dws get /shop/a -o -`"),
        ("cp site/a s3://shop/", 2, "`dws put site/a --to /shop/`"),
        ("cp -r /shop out", 2, "`dws get -r /shop -o out`"),
        ("sync site /shop --delete", 2, "`dws put site --to /shop --delete`"),
        ("sync site /shop --exclude a", 2, "`dws put PATH --to /FOLDER/`"),
    ],
)
def test_habit_from_another_tool_gets_one_line_of_advice(run, client, line, code, advice):
    tree(Path(), "site/a")
    client.add("/shop/img/a.png")
    result = run(*line.split())
    [message] = result.stderr.splitlines()
    assert advice in message and result.exit_code == code


@pytest.mark.slow
def test_advised_commands_work_in_a_shell(shared_cluster, tmp_path, monkeypatch):
    dws, bucket = Shell(shared_cluster), f"/{shared_cluster.bucket()}"
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "DWS_CONFIG": ""}

    def follow(line, code):
        [message] = dws(line, code).stderr.splitlines()
        command = ["sh", "-c", re.findall("`(.*?)`", message)[0]]
        environment = process_environment(shared_cluster.environment | path)
        return subprocess.check_output(command, env=environment, text=True)

    monkeypatch.chdir(tmp_path)
    tree(tmp_path, "site/it's [1].png", "site/apng", "site/in/b.png")
    dws(f"put site --to {bucket}/50%")
    follow(f"mv {bucket}/50%/*.png {bucket}/100%", 3)
    follow(f"get {bucket}/100%/*[1].p?g -o out", 3)
    assert [it.name for it in Path("out").iterdir()] == ["it's [1].png"]
    for pattern, count in (("*", 2), ("a*", 1)):
        assert f"would move {count} file" in follow(f"mv {bucket}/50%/{pattern} {bucket}/new --dry-run", 3)
    for line, left in ((f"rm {bucket}/50%/*", [f"{bucket}/50%/in/b.png"]), (f"rm -ry {bucket}/50%/i*", [])):
        follow(line, 3)
        assert dws(f"ls {bucket}/50%").stdout.splitlines() == left
    dws(f"deploy site --to {bucket}/www")
    for folder in ("www", "www/in"):
        assert "/in/b.png" in follow(f"ls {bucket}/{folder}", 0)
