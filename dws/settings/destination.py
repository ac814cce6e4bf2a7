"""The rule that decides whether a command or program uses a balancer or a gateway, and which token."""

from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from dws.auth.profiles import Profiles
from dws.auth.sending import is_on_this_computer
from dws.errors import ConfigError
from dws.protocol.addresses import EXAMPLE
from dws.settings.declarations import DECLARED
from dws.settings.resolution import Settings

#: The settings that lead to a balancer.
DIRECT_KEYS: Final = ("balancer", "keys", "key", "serve.data")


class LocalCluster(Enum):
    """The state of the cluster without keys that `dws cluster run` starts at the default address."""

    ABSENT = auto()
    STOPPED = auto()
    RUNNING = auto()
    #: It is running, and the gateway in question is one of its nodes.
    BEHIND_GATEWAY = auto()


#: Receives the URL of a gateway on this computer, or "".
FindLocal = Callable[[str], LocalCluster]


class Given(NamedTuple):
    """A command's flags, and its settings from the environment or dws.toml.

    `direct_flag` and `direct_setting` name an option that sets a balancer, a key or a data directory.
    `is_gateway_variable` is True if DWS_GATEWAY is set, and no variable leads to a balancer.
    """

    profile_flag: str = ""
    gateway_flag: str = ""
    direct_flag: str = ""
    profile: str = ""
    gateway: str = ""
    direct_setting: str = ""
    token: str = ""
    is_deploy: bool = False
    is_gateway_variable: bool = False


class Destination(NamedTuple):
    """A gateway, or the balancer if `url` is empty. `notice` explains a choice that may be unexpected."""

    url: str = ""
    token: str = ""
    profile: str = ""
    notice: str = ""


DIRECT: Final = Destination()
_USING_LOCAL: Final = "using the cluster that runs on this computer; for the remote one, pass"


def read_given(settings: Settings, flags: Mapping[str, object], *, is_deploy: bool = False) -> Given:
    chosen = {key: settings.get(key, flags[key]) for key in ("profile", "gateway") if key in flags}
    is_variable = settings.has_variable("gateway") and not any(map(settings.has_variable, DIRECT_KEYS))
    given = Given(
        profile_flag=chosen.get("profile", ""),
        gateway_flag=chosen.get("gateway", ""),
        direct_flag=next((DECLARED[key].flag for key in DIRECT_KEYS if key in flags), ""),
        direct_setting=direct_setting(settings),
        profile=settings.get("profile", flags.get("profile")),
        token=settings.get("token"),
        is_deploy=is_deploy,
        is_gateway_variable=is_variable,
    )
    # An invalid DWS_GATEWAY must not break the commands that do not use it.
    is_configured = given.direct_setting and not is_variable
    is_direct = "balancer" in flags if is_deploy else given.direct_flag or is_configured
    return given if chosen or is_direct else given._replace(gateway=settings.get("gateway"))


def direct_setting(settings: Settings) -> str:
    """Return the variable of a configured balancer, key or data directory, or "" if there is none."""
    return next((DECLARED[key].variable for key in DIRECT_KEYS if settings.is_set(key)), "")


def choose(given: Given, saved: Callable[[], Profiles], local: FindLocal) -> Destination:
    """Return where a command goes, or raise ConfigError. `saved` and `local` are called only if needed."""
    if given.profile_flag:
        if other := "--gateway" if given.gateway_flag else given.direct_flag:
            raise ConfigError(f"use only one of --profile and {other}")
        return _profile(saved(), given.profile_flag)
    if given.gateway_flag:
        if given.direct_flag and not given.is_deploy:
            raise ConfigError(f"use only one of --gateway and {given.direct_flag}")
        return _gateway(given.gateway_flag, given, saved)
    deploys_to_gateway = given.is_deploy and given.gateway and given.direct_flag != "--balancer"
    if given.direct_flag and not deploys_to_gateway:
        return DIRECT
    if given.profile:
        return _configured_profile(given, saved())
    if deploys_to_gateway:
        return _gateway(given.gateway, given, saved)
    if given.direct_setting:
        if given.is_gateway_variable and given.gateway:
            raise _two_clusters(given, "dws.toml names a balancer, a key or a data directory")
        return DIRECT
    if given.gateway:
        return _unless_local(_gateway(given.gateway, given, saved), given, local)
    return _default(given, saved(), local)


def _profile(profiles: Profiles, name: str) -> Destination:
    login = profiles.named(name)
    return Destination(login.url, login.token, name)


def _gateway(url: str, given: Given, saved: Callable[[], Profiles]) -> Destination:
    if not given.token and (name := (profiles := saved()).name_for(url, given.profile)):
        return _profile(profiles, name)
    return Destination(url, given.token)


def _unless_local(gateway: Destination, given: Given, local: FindLocal) -> Destination:
    """Return the balancer of a local cluster without keys, beside which a gateway is only for deploys."""
    is_near = is_on_this_computer(gateway.url)
    if is_near and (gateway.token or not given.is_gateway_variable):
        return gateway if gateway.token else DIRECT
    if (state := local(gateway.url if is_near else "")) is not LocalCluster.RUNNING:
        return DIRECT if state is LocalCluster.BEHIND_GATEWAY else gateway
    if given.is_gateway_variable or given.token:
        raise _two_clusters(given, f"another cluster runs on this computer, at {EXAMPLE}")
    return Destination(notice=f"{_USING_LOCAL} --gateway {gateway.url}") if gateway.token else DIRECT


def _two_clusters(given: Given, other: str) -> ConfigError:
    return ConfigError(
        f"the gateway is set to {given.gateway}, but {other}; pass --gateway {given.gateway} for the former,"
        " or -b ENDPOINT for the latter"
    )


def _configured_profile(given: Given, profiles: Profiles) -> Destination:
    chosen = _profile(profiles, given.profile)
    if other := given.direct_setting if given.gateway in ("", chosen.url) else "DWS_GATEWAY":
        raise ConfigError(
            f"both DWS_PROFILE and {other} are set, as variables or in dws.toml; remove one of them, or pass"
            f" --profile {given.profile}"
        )
    return _unless_other_token(chosen, given)


def _default(given: Given, profiles: Profiles, local: FindLocal) -> Destination:
    if not profiles.logins:
        return DIRECT
    state, flag = local(""), f"--profile {profiles.default or 'NAME'}"
    if state is LocalCluster.RUNNING:
        return Destination(notice=f"{_USING_LOCAL} {flag}")
    if state is LocalCluster.STOPPED:
        raise ConfigError(
            f"./dws-data holds a local cluster, but you are also signed in; pass {flag} or -b {EXAMPLE}"
        )
    if not profiles.default:
        names = ", ".join(profiles.logins)
        raise ConfigError(f"no profile is the default; run `dws profile use NAME` with one of {names}")
    return _unless_other_token(_profile(profiles, profiles.default), given)


def _unless_other_token(chosen: Destination, given: Given) -> Destination:
    if given.token in ("", chosen.token):
        return chosen
    # The token may be another cluster's, and the saved key may allow far more than its user intends.
    raise ConfigError(
        f"DWS_TOKEN is set, but you are signed in with another key; to use DWS_TOKEN, pass --gateway"
        f" {chosen.url}, and to use the login, pass --profile {chosen.profile} or unset DWS_TOKEN"
    )
