"""The names and options of DNS providers. All of them except `rfc2136` come from the library Lexicon."""

import argparse
from base64 import b64decode
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, Final

from dws.errors import BadRequest, ConfigError
from patterns.address import Address, bracketed, is_ip

RFC_2136: Final = "rfc2136"
DNS_PORT: Final = 53
TSIG_ALGORITHMS: Final = ("hmac-sha256", "hmac-sha512", "hmac-sha384", "hmac-sha224", "hmac-sha1", "hmac-md5")
_RFC_2136_OPTIONS: Final = ("server", "key_name", "secret", "algorithm")


def server_address(text: str) -> Address:
    """Parse the `HOST` or `HOST:PORT` of a name server. Raises BadRequest."""
    text = text.strip()
    try:
        return Address.parse(f"{bracketed(text)}:{DNS_PORT}" if is_ip(text) or ":" not in text else text)
    except ValueError as error:
        raise BadRequest(f"invalid name server: {error}") from None


def lexicon_class(provider: str) -> Any:
    """Return Lexicon's class for a provider. Raises BadRequest, or ConfigError if a package is missing."""
    try:
        # Lexicon's public client would download a list of public suffixes, to guess a zone that dws knows.
        from lexicon._private import discovery

        # The provider `auto` runs the program `dig` to choose another provider.
        if provider not in (known := [RFC_2136, *(it for it in discovery.find_providers() if it != "auto")]):
            close = get_close_matches(provider[:80], known, 1)
            advice = f"did you mean {close[0]}?" if close else f"the providers are {', '.join(known)}"
            raise BadRequest(f"unknown DNS provider {provider[:80]!r}; {advice}")
        return discovery.load_provider_module(provider).Provider
    except ModuleNotFoundError as error:
        package = "dws with the extra `dns`" if error.name == "lexicon" else f"'dns-lexicon[{provider}]'"
        raise ConfigError(
            f"the DNS provider {provider[:80]!r} needs the Python package {error.name}; install {package}"
            " wherever this command or a gateway runs"
        ) from None


def checked_options(provider: str, given: Mapping[str, str]) -> dict[str, Any]:
    """Return all of a provider's options that have a value. No error quotes a value."""
    options = {name.strip().lstrip("-").lower().replace("-", "_"): it.strip() for name, it in given.items()}
    defaults: dict[str, Any] = dict.fromkeys(_RFC_2136_OPTIONS) | {"algorithm": TSIG_ALGORITHMS[0]}
    if provider != RFC_2136:
        lexicon_class(provider).configure_parser(parser := argparse.ArgumentParser(add_help=False))
        defaults = {it.dest: it.default for it in parser._actions}  # noqa: SLF001 (there is no public list)
    takes = f"{provider} takes {', '.join(defaults)}"
    if not options or options.keys() - defaults.keys():
        raise BadRequest(f"{'an option is unknown' if options else 'the options are missing'}; {takes}")
    if empty := [name for name, value in options.items() if not value]:
        raise BadRequest(f"the option {empty[0]} is empty; give it a value, or leave it out")
    for name in [it for it in options if isinstance(defaults[it], bool)]:
        if (value := options.pop(name).lower()) not in ("true", "false"):
            raise BadRequest(f"the option {name} must be true or false")
        defaults[name] = value == "true"
    checked = {name: value for name, value in (defaults | options).items() if value is not None}
    if provider == RFC_2136:
        _check_rfc_2136(checked)
    return checked


def _check_rfc_2136(options: Mapping[str, str]) -> None:
    if missing := [it for it in _RFC_2136_OPTIONS if it not in options]:
        raise BadRequest(f"{RFC_2136} also needs {' and '.join(missing)}")
    server_address(options["server"])
    if options["algorithm"].lower() not in TSIG_ALGORITHMS:
        raise BadRequest(f"the algorithm must be one of {', '.join(TSIG_ALGORITHMS)}")
    try:
        b64decode(options["secret"], validate=True)
    except ValueError:
        raise BadRequest("the secret is not Base64; copy it from the name server's key file") from None
