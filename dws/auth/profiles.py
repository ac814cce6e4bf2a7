"""The file in which `dws login` saves a gateway's URL and a token for each profile."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dws.errors import ConfigError
from dws.primitives.pasted import decode_text

_FILE_NAME: Final = "logins.json"


class Login(Struct, frozen=True):
    url: str
    token: str
    opens_tunnel: bool = True
    """What the gateway answered at the login. It grants nothing: the gateway checks every request."""

    def __repr__(self) -> str:
        return f"Login({self.url!r})"


class Profiles(Struct, frozen=True):
    """The saved logins by profile name. `default` is one of these names, or "" if none is chosen."""

    logins: dict[str, Login] = {}
    default: str = ""

    def named(self, name: str) -> Login:
        if name not in self.logins:
            known = f"choose one of {', '.join(self.logins)}, or " if self.logins else ""
            raise ConfigError(f"there is no profile {name!r}; {known}run `dws login URL --profile NAME`")
        return self.logins[name]

    def name_for(self, url: str, preferred: str = "") -> str:
        """Return the name of a profile that was saved for exactly this URL, or ""."""
        names = [name for name, login in self.logins.items() if login.url == url]
        return next((name for name in (preferred, self.default, *names) if name in names), "")

    def check_free(self, name: str, url: str) -> None:
        """Raise ConfigError if the profile belongs to another URL."""
        if (saved := self.logins.get(name)) and saved.url != url:
            raise ConfigError(
                f"the profile {name} belongs to {saved.url}; choose another name with --profile, or first run"
                f" `dws logout --profile {name}`"
            )

    def with_login(self, name: str, login: Login) -> Self:
        """Add or renew a login. Only the first becomes the default, so later ones redirect no command."""
        self.check_free(name, login.url)
        return replace(
            self, logins=self.logins | {name: login}, default=self.default if self.logins else name
        )

    def without(self, name: str) -> Self:
        """Remove a login. No other cluster takes its place as the default."""
        logins = {other: login for other, login in self.logins.items() if other != name}
        return replace(self, logins=logins, default="" if name == self.default else self.default)


def user_folder(environ: Mapping[str, str]) -> Path | None:
    """Return the folder of this user's settings and logins, or None if the user has no home."""
    home = environ.get("HOME") or environ.get("USERPROFILE")
    own = environ.get("XDG_CONFIG_HOME") or (home and f"{home}/.config")
    return Path(own) / "dws" if own else None


def profiles_file() -> Path:
    if (folder := user_folder(os.environ)) is None:
        raise ConfigError("there is no folder in which to save a login; set HOME or XDG_CONFIG_HOME")
    return folder / _FILE_NAME


def has_profiles() -> bool:
    return user_folder(os.environ) is not None and os.path.exists(profiles_file())


def load_profiles() -> Profiles:
    if not has_profiles():
        return Profiles()
    path = profiles_file()
    try:
        return msgspec.json.decode(decode_text(path.read_bytes(), "strict"), type=Profiles)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} is damaged ({error}); remove it, and run `dws login` again") from None


def saved_token(url: str) -> str:
    """Return the token that was saved for exactly this URL, or "". DWS_PROFILE chooses among several."""
    profiles = load_profiles()
    name = profiles.name_for(url, os.environ.get("DWS_PROFILE", ""))
    return profiles.logins[name].token if name else ""


def save_profiles(profiles: Profiles) -> None:
    """Replace the file with one that only this user can read. On Windows, the user's folder ensures that."""
    from dws.runtime.files.atomic_files import write_atomic  # loaded on demand, for a faster start

    path = profiles_file()
    if not profiles.logins:
        return path.unlink(missing_ok=True)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomic(path, msgspec.json.format(msgspec.json.encode(profiles)) + b"\n", mode=0o600)
