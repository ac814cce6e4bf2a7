"""Which page each file of a tree becomes: links, exclusions, and names as people give them."""

import os
import unicodedata
from pathlib import Path

import pytest

from dws.errors import BadName, ConfigError
from dws.sdk.inputs.file_scan import scan, scan_tree
from dws.sdk.inputs.ignore_patterns import IgnorePatterns, PatternUse


def make(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)


def names(root: Path, *exclude: str, follow_links: bool = False) -> list[str]:
    return [page.name for page in scan_tree(root, follow_links=follow_links, exclude=exclude)]


def test_scan_preserves_file_names_without_normalization(tmp_path: Path) -> None:
    composed = "Größe über alles.html"
    decomposed = unicodedata.normalize("NFD", composed)
    make(tmp_path, composed, decomposed, "sp ace/ leading", ".well-known/x", "100%?#&+.txt", "back\\slash")
    (tmp_path / "empty/er").mkdir(parents=True)
    assert names(tmp_path) == sorted(
        [
            "/" + composed,
            "/" + decomposed,
            "/sp ace/ leading",
            "/.well-known/x",
            "/100%?#&+.txt",
            "/back\\slash",
        ]
    )


def test_links_are_followed_on_request(tmp_path: Path) -> None:
    make(tmp_path, "site/v2/page", "outside/file", "site/plain")
    (tmp_path / "site/current").symlink_to("v2")
    (tmp_path / "site/far").symlink_to(tmp_path / "outside")
    (tmp_path / "site/one").symlink_to("plain")
    with pytest.raises(BadName, match="is a symbolic link"):
        names(tmp_path / "site")
    assert names(tmp_path / "site", "current", "far", "one") == ["/plain", "/v2/page"]
    followed = ["/current/page", "/far/file", "/one", "/plain", "/v2/page"]
    assert names(tmp_path / "site", follow_links=True) == followed
    (tmp_path / "link").symlink_to("site")
    assert [page.name for page in scan([str(tmp_path / "link")], follow_links=True)] == followed


def test_scan_reports_link_loops_and_broken_links(tmp_path: Path) -> None:
    make(tmp_path, "site/a/b/page")
    (tmp_path / "site/a/b/up").symlink_to("../..")
    (tmp_path / "site/a/same").symlink_to(".")
    (tmp_path / "site/gone").symlink_to("nothing")
    (tmp_path / "site/itself").symlink_to("itself")
    with pytest.raises(BadName) as caught:
        names(tmp_path / "site", follow_links=True)
    lines = [line.strip() for line in str(caught.value).replace(f"{tmp_path}/", "").splitlines()[1:]]
    assert lines == [
        "site/a/b/up: is a link loop back to its parent site; exclude it",
        "site/a/same: is a link loop back to its parent site/a; exclude it",
        "site/gone: is a broken symbolic link: No such file or directory",
        "site/itself: is a broken symbolic link: Too many levels of symbolic links",
    ]
    assert names(tmp_path / "site", "up", "same", "gone", "itself", follow_links=True) == ["/a/b/page"]


@pytest.mark.parametrize(
    ("patterns", "left"),
    [
        (["*.bak"], ["/build", "/doc/build/x", "/doc/index", "/drafts/a", "/keep/drafts/b", "/#x#"]),
        (
            ["/drafts"],
            ["/a.bak", "/build", "/doc/a.bak", "/doc/build/x", "/doc/index", "/keep/drafts/b", "/#x#"],
        ),
        (["drafts", "build/"], ["/a.bak", "/build", "/doc/a.bak", "/doc/index", "/#x#"]),
        (["doc/*", "!doc/index", "#x#"], ["/a.bak", "/build", "/doc/index", "/drafts/a", "/keep/drafts/b"]),
        (["doc", "!doc/index", "#*"], ["/a.bak", "/build", "/drafts/a", "/keep/drafts/b"]),
        (["keep/**/b", "d*", "*.bak"], ["/build", "/#x#"]),
        (["*", "!/build"], ["/build"]),
    ],
)
def test_exclude_patterns_match_files_and_page_names_equally(
    tmp_path: Path, patterns: list[str], left: list[str]
) -> None:
    make(
        tmp_path,
        "a.bak",
        "build",
        "doc/a.bak",
        "doc/build/x",
        "doc/index",
        "drafts/a",
        "keep/drafts/b",
        "#x#",
    )
    assert names(tmp_path, *patterns) == sorted(left)
    # A page is judged by its name as a file is that is walked to.
    excluded = IgnorePatterns(patterns)
    assert [name for name in names(tmp_path) if not excluded.covers(name[1:])] == sorted(left)


def test_exclude_patterns_apply_to_explicitly_listed_files(tmp_path: Path) -> None:
    make(tmp_path, "a.html", "b.bak")
    paths = [str(tmp_path / name) for name in ("a.html", "b.bak")]
    assert [page.name for page in scan(paths, exclude=["*.bak"])] == ["/a.html"]


@pytest.mark.parametrize("sources", ["site", "./site/", "{}/site", "link/", "site/drafts site/a site/img"])
@pytest.mark.parametrize(
    "pattern",
    [
        "drafts", "/drafts", "./drafts", "./drafts/", "site/drafts", "site/drafts/", "./site/drafts",
        "site//drafts", "site/dra*", "site/drafts/*", "site/drafts/[id].pdf", "{}/site/drafts",
        "{}/link/drafts/", "~/site/drafts",
    ],
)  # fmt: skip
def test_exclude_pattern_may_be_a_local_path(tmp_path, monkeypatch, sources, pattern):
    make(tmp_path, "site/a", "site/img/b", "site/drafts/[id].pdf")
    (tmp_path / "link").symlink_to("site")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    use = PatternUse(exclude := [pattern.format(tmp_path)])
    files = scan(sources.format(tmp_path).split(), exclude=exclude, use=use)
    assert ([it.path.name for it in files], use.warnings()) == (["a", "b"], [])


@pytest.mark.parametrize("working", ["site", "other"])
@pytest.mark.parametrize("pattern", ["../site/drafts", "../site/drafts/.", ".//drafts", "drafts//a"])
def test_exclude_path_may_have_dots_and_double_slashes(tmp_path, monkeypatch, working, pattern):
    make(tmp_path, "site/drafts/a", "site/b", "other/c")
    monkeypatch.chdir(tmp_path / working)
    assert names(Path("../site"), pattern) == ["/b"]


def test_pattern_that_matches_as_written_is_not_read_as_a_local_path(tmp_path, monkeypatch):
    make(tmp_path, "app/cache/a", "app/app/cache/b")
    monkeypatch.chdir(tmp_path)
    use = PatternUse(exclude := ["app/cache", "draft", "!other"])
    assert [it.name for it in scan(["app"], exclude=exclude, use=use)] == ["/cache/a"]
    assert (use.unmatched, use.ambiguous) == ({"draft", "!other"}, {"app/cache": "/cache"})


def test_catch_all_pattern_does_not_exclude_a_listed_directory(tmp_path):
    make(tmp_path, "a/x.html", "a/y", ".b/z.html")
    files = scan([str(tmp_path / it) for it in ("a", ".b")], exclude=[".*", "*", "!*.html"])
    assert [it.name for it in files] == ["/x.html", "/z.html"]


@pytest.mark.parametrize("pattern", ["", " ", "/", "!"])
def test_empty_exclude_pattern_is_refused(pattern: str) -> None:
    with pytest.raises(ConfigError, match="cannot exclude"):
        IgnorePatterns(["*.bak", pattern])


def test_scan_reports_all_unreadable_files_and_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make(tmp_path, "file", "open/page", "private/page", "secret")
    scandir, access = os.scandir, os.access

    # Whoever runs the tests as root may read everything.
    def guarded(path: Path) -> object:
        if path.name == "private":
            raise PermissionError(13, "Permission denied", str(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", guarded)
    monkeypatch.setattr(os, "access", lambda path, mode: path.name != "secret" and access(path, mode))
    with pytest.raises(BadName) as caught:
        names(tmp_path)
    assert [line.strip() for line in str(caught.value).splitlines()[1:]] == [
        f"{tmp_path}/private: cannot be listed: Permission denied",
        f"{tmp_path}/secret: is not readable: permission denied",
    ]
    assert names(tmp_path, "private", "/secret") == ["/file", "/open/page"]


def test_line_break_in_a_name_does_not_evade_exclude_patterns(tmp_path: Path) -> None:
    make(tmp_path, "d/a\nb/.env", "d/a\nb/c.bak", "d/a\nb/kept", ".keep", ".keep\n")
    assert names(tmp_path, ".*", "*.bak", "!.keep") == ["/.keep", "/d/a\nb/kept"]


@pytest.mark.parametrize(("patterns", "missed"), [
    ("Drafts", ["blog/drafts"]), ("/drafts", ["blog/drafts"]), ("./drafts/", ["blog/drafts"]),
    ("draft", ["blog/drafts"]), ("darfts/**", ["blog/drafts"]), ("/shop/blog/drafts", ["blog/drafts"]),
    ("pay.csv/", ["pay.csv"]), ("*.CSV", ["pay.csv"]), ("/*.css", ["css/site.css"]),
    ("*.map *.scss node_modules README.md .git logs pay.csv.gz private/*.csv shop empty/* !Drafts", []),
    ("/drafts !blog/drafts", []), ("Drafts drafts", []),
])  # fmt: skip
def test_unmatched_pattern_is_a_hazard_only_if_it_resembles_a_file(tmp_path, patterns, missed):
    (tmp_path / "empty").mkdir()
    for path in ("blog/drafts/a.html", "pay.csv", "css/site.css", "README.html", "logo/a.png"):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).touch()
    use = PatternUse(patterns.split())
    names = [it.name for it in scan_tree(tmp_path, "/shop", exclude=patterns.split(), use=use)]
    assert [path for it in use.hazards("/shop", names) for path in it.names] == missed
