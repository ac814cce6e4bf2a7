"""The `dws mark` commands, for the addresses that are public although a guard covers them elsewhere."""

import click

from dws.cli import output, windows
from dws.cli.help_layout import examples
from dws.cli.session import Session, client_command, text_command

_address_argument = click.argument("address", type=windows.page_prefix)


@examples("""
  dws mark add help.example.org/manuals
  dws mark ls
""")
@click.group()
def mark() -> None:
    """Keep an address open although a guard covers it elsewhere.

    ADDRESS is HOST or HOST/PATH for a domain, and /BUCKET/PREFIX for S3 and the gateway's own address.
    """


@mark.command(epilog="\b\nExamples:\n  dws mark add help.example.org\n  dws mark add /docs/logos/\n")
@_address_argument
@text_command
def add(session: Session, /, address: str) -> None:
    """Mark an address as public on purpose, or confirm a mark.

    A mark lifts no guard of its own address. It also publishes the hidden file or folder that it names.
    """
    with session.client() as client:
        client.add_mark(address)
    output.say(output.printable(f"marked {address} as public on purpose"))


@mark.command(epilog="\b\nExamples:\n  dws mark ls\n")
@client_command
def ls(session: Session, /) -> None:
    """List the marked addresses."""
    with session.client() as client:
        marks = client.marks().items()
    documents = ({"address": address, "confirmed": it} for address, it in marks)
    rows = ((address, "yes" if it else "no, written by the upgrade") for address, it in marks)
    session.print_list(documents, ("ADDRESS", "CONFIRMED"), rows, "there are no marks")


@mark.command(epilog="\b\nExamples:\n  dws mark rm help.example.org\n")
@_address_argument
@text_command
def rm(session: Session, /, address: str) -> None:
    """Remove a mark, so that the address withholds guarded files."""
    with session.client() as client:
        client.remove_mark(address)
    output.say(output.printable(f"removed the mark of {address}"))
