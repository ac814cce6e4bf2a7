"""The `dws cert` commands, which show and manage the TLS certificates that the gateways share."""

from collections.abc import Iterable
from pathlib import Path

import click

from dws.cli import output, prompts
from dws.cli.local_path import LocalPath
from dws.cli.session import Session, client_command, client_options, pass_session
from dws.tenancy.certificates import CertificateInfo, certificate_document


@click.group(
    epilog="""\b
Examples:
  dws cert ls
  dws cert attach '*.example.org' fullchain.pem privkey.pem
  dws cert retry shop.example.org
"""
)
def cert() -> None:
    """List, attach, renew and remove TLS certificates.

    A gateway that runs with --acme orders and renews the certificates of all domains by itself. Changes need
    the admin key.
    """


@cert.command(epilog="\b\nExamples:\n  dws cert ls\n")
@client_command
def ls(session: Session, /) -> None:
    """List each host name's certificate, and the reason if it has none."""
    with session.client() as client:
        infos = client.certificates()
    documents = ({"host": it.host, **certificate_document(it)} for it in infos)
    headings = ("HOST", "STATE", "EXPIRES", "ISSUER", "RENEWAL")
    empty = "there are no certificates; start a gateway with --acme EMAIL, and add a domain"
    session.print_list(documents, headings, map(_row, infos), empty)
    if not session.json:
        explain_certificates(infos)


@cert.command(
    epilog="""\b
Examples:
  dws cert attach shop.example.org fullchain.pem privkey.pem
  dws cert attach '*.example.org' wildcard.pem
"""
)
@click.argument("host")
@click.argument("chain", type=LocalPath(path_type=Path))
@click.argument("private_key", required=False, type=LocalPath(path_type=Path))
@prompts.allow_losses_option
@client_options
@pass_session
def attach(session: Session, /, host: str, chain: Path, private_key: Path | None, allow_losses: bool) -> None:
    """Serve your own certificate for a host name or a wildcard.

    CHAIN is a PEM file with the certificate and its chain. PRIVATE_KEY is a PEM file too, and can be left
    out if CHAIN contains the key. dws does not renew this certificate: attach its successor in time.
    """
    with session.client() as client:
        attach = prompts.asking(client.attach_certificate)
        attached = attach(host, chain, private_key or chain, allow_losses=allow_losses)
    until = output.time_text(attached.not_after)
    output.say(f"attached the certificate for {attached.host}, valid until {until}")
    if attached.lacks_chain:
        output.warn(
            f"{output.printable(str(chain))} has no intermediate certificates, so clients may reject it;"
            " attach the full chain, such as certbot's fullchain.pem"
        )


@cert.command(epilog="\b\nExamples:\n  dws cert rm shop.example.org\n")
@click.argument("host")
@client_options
@pass_session
def rm(session: Session, /, host: str) -> None:
    """Delete a certificate and its private key, without revoking it.

    If the name is still in use, HTTPS fails for it until a gateway with --acme has ordered a new certificate.
    """
    with session.client() as client:
        client.remove_certificate(host)
    output.say(f"removed the certificate for {output.printable(host)}")


@cert.command(epilog="\b\nExamples:\n  dws cert renew shop.example.org\n  dws cert renew --all\n")
@click.argument("hosts", metavar="[HOST]...", nargs=-1)
@click.option("--all", "wants_all", is_flag=True, help="Renew every certificate that was ordered.")
@client_options
@pass_session
def renew(session: Session, /, hosts: tuple[str, ...], wants_all: bool) -> None:
    """Replace ordered certificates before they are due, for example after a change of authority.

    The current certificates are served until the new ones arrive. Mind the authority's rate limits.
    """
    if bool(hosts) == wants_all:
        raise click.UsageError("pass either host names or --all")
    with session.client() as client:
        if wants_all:
            hosts = tuple(
                it.host for it in client.certificates() if it.certificate and it.certificate.directory
            )
        for host in hosts:
            client.renew_certificate(host)
    output.say(f"requested the renewal of {output.counted(len(hosts), 'certificate')}; see `dws cert ls`")


@cert.command(epilog="\b\nExamples:\n  dws cert retry shop.example.org\n")
@click.argument("host")
@client_options
@pass_session
def retry(session: Session, /, host: str) -> None:
    """Repeat a failed order now, for example after correcting a DNS record."""
    with session.client() as client:
        client.retry_certificate(host)
    output.say(f"a gateway now orders a certificate for {output.printable(host)}; see `dws cert ls`")


def explain_certificates(infos: Iterable[CertificateInfo]) -> None:
    """Print the reason and the remedy for each certificate that needs attention."""
    for info in infos:
        if info.reason:
            retry = f" (next attempt: {output.time_text(info.retry_at)})" if info.retry_at else ""
            output.say(output.printable(f"{info.host}: {info.reason}{retry}"))
            output.say(output.printable(f"  next: {info.remedy}"))


def _row(info: CertificateInfo) -> tuple[str, ...]:
    if (certificate := info.certificate) is None:
        return info.host, info.state, "-", "-", "-"
    renewal = "automatic" if certificate.directory else "manual"
    if certificate.host != info.host:
        renewal += f", as {certificate.host}"
    expiry = output.time_text(certificate.not_after)
    return info.host, info.state, expiry, output.printable(certificate.issuer), renewal
