"""Where a new version of dws comes from: a wheel, a checkout or a git URL."""

import re
from pathlib import Path
from typing import Final, NamedTuple

from dws.errors import ConfigError

_EXTRAS: Final = re.compile(r"(.+?)(\[[\w, -]+\])?", re.S)
#: git's short form of an SSH URL, as in git@example.org:team/dws.git.
_SHORT_SSH: Final = re.compile(r"([\w.-]+@[\w.-]+):(.+)")
_SCHEMES: Final = ("https", "ssh", "file")
_ARCHIVES: Final = (".whl", ".tar.gz", ".zip")


class Source(NamedTuple):
    """A path or URL that pip can install, and optional extras such as `[fsspec]`."""

    location: str
    extras: str = ""

    @classmethod
    def parse(cls, text: str) -> "Source":
        """Parse a path or URL. Raise ConfigError for a package name, which pip would look up in an index."""
        found = _EXTRAS.fullmatch(text.strip())
        location, extras = found.groups("") if found else ("", "")
        if short := _SHORT_SSH.fullmatch(location):
            location = f"ssh://{short[1]}/{short[2].lstrip('/')}"
        scheme, is_url, rest = location.partition("://")
        if not is_url:
            if not (location and Path(location).exists()):
                raise ConfigError(f"there is no file {location!r}; give the path of a wheel, or a git URL")
            return cls(str(Path(location).absolute()), extras)
        scheme = scheme.lower()
        if scheme.removeprefix("git+") not in _SCHEMES:
            raise ConfigError(f"root would run this code, so it needs https:// or ssh://, and not {scheme}://")
        is_archive = re.split("[?#]", rest)[0].endswith(_ARCHIVES)
        return cls(f"{scheme if is_archive else 'git+' + scheme.removeprefix('git+')}://{rest}", extras)
