"""Sources against targets for `put`, `get` and `mv`, on a real cluster and beside the real `cp -r`."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.cli.fake_client import tree

FILES = ("a.txt", "b.txt", "dir/x", "old.txt", "box/a.txt", "box/x")
LINKS = {"link.txt": "old.txt", "linkbox": "box"}
#: `=` is the result of `cp -r`, and `!` is a refusal. Any other cell lists the files written below the
#: target. A cluster has no links, so there a link is a missing name.
TABLE = """
command sources     new          new/         old.txt      box      box/     link.txt     linkbox
put     a.txt       a.txt        a.txt        =            =        =        !            a.txt
put     dir         =            =            x            x        x        =            =
put     dir/        =            =            x            x        x        =            =
put     dir/.       =            =            x            =        =        =            =
put     a.txt,b.txt a.txt,b.txt  a.txt,b.txt  a.txt,b.txt  =        =        a.txt,b.txt  a.txt,b.txt
put     a.txt,dir   !            !            !            !        !        !            !
put     a.txt,dir/  !            !            !            !        !        !            !
get     a.txt       =            a.txt        =            =        =        =            =
get     dir         =            =            !            x        x        !            x
get     dir/        =            =            !            x        x        !            x
get     a.txt,b.txt a.txt,b.txt  a.txt,b.txt  !            =        =        !            =
get     a.txt,dir   a.txt,x      a.txt,x      !            a.txt,x  a.txt,x  !            a.txt,x
get     a.txt,dir/  a.txt,x      a.txt,x      !            a.txt,x  a.txt,x  !            a.txt,x
mv      b.txt       =            b.txt        !            !        =        =            =
mv      dir         =            dir/x        !            !        =        =            =
mv      dir/        =            =            !            !        !        =            =
mv      a.txt,dir   !            !            !            !        !        !            !
"""
HEADINGS, *ROWS = map(str.split, TABLE.strip().splitlines())


def files_in(root):
    files = (it for it in root.rglob("*") if it.is_file() and not it.is_symlink())
    return {str(it.relative_to(root)): it.read_bytes() for it in files}


def prepared(root, has_links):
    tree(root, *FILES)
    for name, target in LINKS.items() if has_links else ():
        (root / name).symlink_to(target)
    return root


@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS, ids=lambda row: "-".join(row[:2]))
def test_command_acts_like_cp_or_shows_where_the_files_went(shared_cluster, tmp_path, monkeypatch, row):
    command, sources, admin, bucket = row[0], row[1].split(","), shared_cluster.admin, shared_cluster.bucket()
    for number, (target, cell) in enumerate(zip(HEADINGS[2:], row[2:], strict=True)):
        local, model = (prepared(tmp_path / f"{it}{number}", command == "get") for it in ("dws", "cp"))
        before, remote = files_in(local), f"/{bucket}/{number}/"
        admin.put({remote + path: data for path, data in before.items()})
        monkeypatch.chdir(local)
        pages = [remote + it for it in sources]
        arguments = {
            "put": [*sources, "--to", remote + target],
            "get": [*pages, "-o", target] + ["-r"] * ("dir" in row[1]),
            "mv": [*pages, remote + target],
        }
        result = shared_cluster.command(command, *arguments[command], check=False)
        stored = {it.name.removeprefix(remote): admin.get(it.name) for it in admin.list(remote)}
        after = files_in(local) if command == "get" else stored
        written = dict(after.items() - before.items())
        assert (result.exit_code != 0) == (after == before) == (cell == "!"), (target, result.output)
        assert result.output.count("(replaced)") == len(written.keys() & before.keys()), target
        if cell == "=":
            subprocess.run(["cp", "-r", *sources, target], cwd=model, check=True)
            assert written == dict(files_in(model).items() - before.items()), target
        elif cell != "!":
            paths = [Path(target, it) for it in cell.split(",")]
            assert written.keys() == {os.path.relpath(os.path.realpath(it)) for it in paths}, target
            for path in paths:
                # `mv` names a moved folder instead of each of its files.
                assert str(path.parent if (command, row[1]) == ("mv", "dir") else path) in result.output


@pytest.mark.slow
def test_put_names_replaced_and_new_files_before_unchanged_ones(shared_cluster, tmp_path):
    tree(tmp_path, *"abcdefghijkl")
    shared_cluster.admin.upload(tmp_path, to := f"/{shared_cluster.bucket()}")
    for name in "lm":
        (tmp_path / name).write_text("new")
    summary, *names = shared_cluster.command("put", tmp_path, "--to", to).stdout.splitlines()
    assert "11 of them unchanged, 1 replaced" in summary
    assert names[:2] == [f"  {to}/l (replaced)", f"  {to}/m"]


@pytest.mark.slow
def test_library_downloads_into_a_directory_and_keeps_the_files_mode(shared_cluster, tmp_path):
    shared_cluster.admin.put({(name := f"/{shared_cluster.bucket()}/app.env"): b"new"})
    (file := tmp_path / "app.env").touch(0o600)
    shared_cluster.admin.download(name, tmp_path)
    assert (file.read_bytes(), file.stat().st_mode & 0o777) == (b"new", 0o600)
