"""dws on new hosts, as docs/operations/install.md has it: installed, and with keys."""

from tests.deploy.hosts import Host
from tests.deploy.pages import Page

PAGE = Page("operations/install.md")
#: A directory on each host that is kept for the whole test session.
SESSION_DIRECTORY = "/root/session"


def install_program(host: Host) -> None:
    """Fill /opt/dws, which all hosts share. Only the first call of a session runs pip."""
    installed = f"{SESSION_DIRECTORY}/dws"
    if host.attempt(f"test -d {installed}").returncode == 0:
        host.run(f"cp -a {installed} /opt")
        return
    apt, *lines, link = PAGE.commands("Install")[0].splitlines()
    assert apt.startswith("apt ") and link.startswith("ln ")
    host.run("\n".join(["cd wheels", *lines]), PIP_NO_INDEX="1", PIP_FIND_LINKS=".")
    host.run(f"cp -a /opt/dws {installed}")


def install(host: Host, is_first: bool) -> None:
    program, units = PAGE.commands("Install")
    if is_first:
        install_program(host)
    host.run(f"{program.splitlines()[-1]}\n{units}")


def give_keys(balancer: Host, others: list[Host]) -> None:
    make, own = PAGE.commands("Keys")
    balancer.run(make + own)
    for host in others:
        copy_keys(balancer, host)


def copy_keys(source: Host, to: Host) -> None:
    _, own = PAGE.commands("Keys")
    keys = source.run("cat /etc/dws/keys")
    to.run(f"cat > /etc/dws/keys <<'END'\n{keys}END\n{own}")
