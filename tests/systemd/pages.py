"""What a page of docs/ has a reader run and write, as it stands there."""

import re
from pathlib import Path

from tests.systemd.hosts import Host

ROOT = Path(__file__).resolve().parents[2]


class Page:
    def __init__(self, name: str, root: Path = ROOT) -> None:
        self._text = (root / "docs" / name).read_text("utf-8")

    def section(self, heading: str) -> str:
        """Return the text below a heading, including its subsections."""
        found = re.search(rf"^(##+) {re.escape(heading)}\n", self._text, re.M)
        assert found, f"the page has no heading {heading!r}"
        return re.split(rf"\n#{{2,{len(found[1])}}} ", self._text[found.end() :])[0]

    def commands(self, heading: str) -> list[str]:
        """The indented blocks of a section, each as one script."""
        blocks = re.findall(r"(?:^    .+\n)+", self.section(heading), re.M)
        return [re.sub("^ +", "", block, flags=re.M) for block in blocks]

    def settings(self, heading: str) -> list[str]:
        return re.findall(r"^```toml\n(.*?)^```", self.section(heading), re.M | re.S)

    def files(self, heading: str, kind: str = "sh") -> list[str]:
        """What is to be in files: those that a shell can read, or of another kind."""
        return re.findall(rf"^```{kind}\n(.*?)^```", self.section(heading), re.M | re.S)


def configure(host: Host, changes: str) -> None:
    """Make these changes in the host's settings."""
    path = "/etc/dws/dws.toml"
    text = _edited(host.run(f"cat {path}"), changes)
    host.run(f"cat > {path} <<'END'\n{text}\nEND")


def _edited(text: str, changes: str) -> str:
    """The settings file after somebody has found each line of `changes` in it, under the same heading."""
    table = ""
    for change in changes.splitlines():
        if change.startswith("["):
            table = change
            continue
        start = text.index(f"\n{table}\n") if table else 0
        key = re.compile(rf"^#?{change.partition(' = ')[0]} = .*$", re.M)
        line = key.search(text, start)
        assert line, f"the settings file has no line for {change!r}"
        text = text[: line.start()] + change + text[line.end() :]
    return text
