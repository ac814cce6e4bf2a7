"""The repeatable option with which a command takes page name prefixes."""

from collections.abc import Callable

import click

from dws.names import normalize_prefix

Prefixes = tuple[str, ...]


def _prefixes(_context: click.Context, parameter: click.Parameter, texts: Prefixes) -> Prefixes:
    try:
        return tuple(dict.fromkeys(normalize_prefix(text.removeprefix("s3://")) for text in texts))
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


def prefix_option(
    flag: str, meaning: str
) -> Callable[[Callable[..., int | None]], Callable[..., int | None]]:
    return click.option(
        flag, metavar="PREFIX", multiple=True, callback=_prefixes, help=f"{meaning}; repeatable."
    )
