"""Reads the root login and the buckets of `dws host run` from its settings. No error quotes the password."""

import os
from typing import Final

from dws.cli.hosts.run_minio import MINIO_SECRETS
from dws.cli.tenancy.credential_files import credential_text, is_placeholder
from dws.errors import BadRequest, ConfigError
from dws.runtime.variables import BACKUP_KEY_VARIABLE
from dws.settings.declarations import DECLARED
from dws.settings.resolution import Settings
from dws.tenancy.provisioning import Provisions, RootLogin
from dws.tenancy.validation import check_credentials

_USER: Final = "serve.root_user"
_PASSWORD: Final = "serve.root_password"


def read_provisions(settings: Settings, is_private_by_default: bool | None = None) -> Provisions:
    """Return the root login and the buckets. Raises ConfigError."""
    return Provisions(_root_login(settings), settings.get("serve.buckets"), is_private_by_default)


def hide_secrets() -> None:
    """Remove the secrets from this process's environment, so that no child process inherits them."""
    own = (DECLARED[key].variable for key in (_PASSWORD, "serve.cluster_secret"))
    for variable in (*own, BACKUP_KEY_VARIABLE, *MINIO_SECRETS):
        os.environ.pop(variable, None)


def _root_login(settings: Settings) -> RootLogin | None:
    user, password = value_or_file(settings, _USER), value_or_file(settings, _PASSWORD)
    if not (user or password):
        return None
    if not (user and password):
        missing = DECLARED[_PASSWORD if user else _USER].variable
        raise ConfigError(
            f"the root key needs a user and a password, and neither has a default; set {missing} or"
            f" {missing}_FILE"
        )
    try:
        check_credentials(user, password)
    except BadRequest as error:
        raise ConfigError(
            f"invalid DWS_ROOT_USER (the id) or DWS_ROOT_PASSWORD (the secret): {error}"
        ) from None
    if is_placeholder(password):
        raise ConfigError(
            "DWS_ROOT_PASSWORD is an unexpanded variable or a placeholder; set the password itself"
        )
    if password[0] == password[-1] and password[0] in "'\"":
        raise ConfigError(
            "DWS_ROOT_PASSWORD is in quotes, which `--env-file` and the lists in compose files keep as a part"
            " of the value; remove them"
        )
    return RootLogin(user, password)


def value_or_file(settings: Settings, key: str) -> str:
    """Return a setting, or the content of the file that its `_file` setting names.

    The file's mode is not checked, because container runtimes mount secrets as 0444 or 0644 by default.
    """
    variable, path = DECLARED[key].variable, settings.get(f"{key}_file")
    value: str = settings.get(key)
    if path is None:
        return value
    if value:
        raise ConfigError(f"both {variable} and {variable}_FILE are set; remove one of them")
    try:
        with path.open("rb") as file:
            text = credential_text(file, f"{variable}_FILE: {path}").strip()
    except OSError as error:
        # A path that does not exist may be the password itself, in the wrong variable.
        shown = path if os.path.lexists(path) or (path.is_absolute() and len(path.parts) > 2) else "its file"
        advice = "give its full path, such as /run/secrets/NAME"
        if isinstance(error, PermissionError):
            advice = f"let user {os.getuid()} read it"
        raise ConfigError(f"{variable}_FILE: cannot read {shown}: {error.strerror}; {advice}") from None
    if len(text.splitlines()) != 1:
        raise ConfigError(f"{variable}_FILE: {path} must have one line, but has {len(text.splitlines())}")
    return text
