"""dws on new hosts, as docs/operations/install.md has it: installed, and with keys."""

from tests.deploy.hosts import Host
from tests.deploy.pages import Page

PAGE = Page("operations/install.md")


def install(host: Host, is_first: bool) -> None:
    program, units = PAGE.commands("Install")
    lines = program.splitlines()
    assert lines[0].startswith("apt ") and " pip " not in lines[-1]
    # All have one /opt/dws, so one installs it.
    mine = "\n".join(lines[1:] if is_first else lines[-1:])
    host.run(f"cd wheels\n{mine}", PIP_NO_INDEX="1", PIP_FIND_LINKS=".")
    host.run(units)


def give_keys(balancer: Host, others: list[Host]) -> None:
    make, own = PAGE.commands("Keys")
    balancer.run(make + own)
    for host in others:
        copy_keys(balancer, host)


def copy_keys(source: Host, to: Host) -> None:
    _, own = PAGE.commands("Keys")
    keys = source.run("cat /etc/dws/keys")
    to.run(f"cat > /etc/dws/keys <<'END'\n{keys}END\n{own}")
