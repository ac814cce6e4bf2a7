"""Three hosts, any of which may die, as high-availability.md has them; each is all there is."""

import json

from tests.deploy.hosts import Host
from tests.deploy.installing import give_keys, install
from tests.deploy.pages import Page, configure
from tests.waiting import until

PAGE = Page("operations/high-availability.md")
ETCDS_PACKAGE = """
id etcd || useradd --system --home-dir /var/lib/etcd etcd
install -d -m 700 -o etcd /var/lib/etcd /etc/default
"""


def of(host: Host, text: str) -> str:
    """What the page says for the first host, for this one. Lines that name all hosts are the same on all."""
    own = {"192.0.2.11": host.address, "web-1": host.name, "dws-1": host.name.replace("web", "dws")}
    lines = text.splitlines(keepends=True)
    for number, line in enumerate(lines):
        if "192.0.2.12" not in line:
            for first, this in own.items():
                line = line.replace(first, this)
            lines[number] = line
    return "".join(lines)


def set_up_etcd(host: Host, **more: str) -> None:
    """`more` are other settings than those of the page."""
    host.run(ETCDS_PACKAGE)
    [settings] = PAGE.files("Set up etcd")
    own = of(host, settings) + "".join(f"{name}={value}\n" for name, value in more.items())
    host.run(f"cat > /etc/default/etcd <<'END'\n{own}END")
    host.run(PAGE.commands("Set up etcd")[0])


def start(host: Host) -> None:
    configure(host, of(host, PAGE.settings("Settings")[0]))
    host.run(of(host, PAGE.commands("Start")[0]))


def healthy(host: Host) -> int:
    return host.attempt(PAGE.commands("Set up etcd")[1]).stdout.count(" is healthy")


def balancers(host: Host) -> dict[str, str]:
    """By name, what each does, as the one that leads has it."""
    said = host.attempt("dws status --json --timeout 5 2>/dev/null")
    return (
        {}
        if said.returncode
        else {each["name"]: each["state"] for each in json.loads(said.stdout)["balancers"]}
    )


def store_and_fetch(host: Host, name: str) -> None:
    host.run(f"echo {name} | dws put - --to /{name} --timeout 60")
    assert host.fetched(f"http://{host.address}:8080/{name}").strip() == name


def set_up(hosts: list[Host]) -> None:
    first, *others = hosts
    for host in hosts:
        install(host, is_first=host is first)
    [_, extra] = PAGE.commands("Install")[0].splitlines()
    first.run(f"cd wheels\n{extra}", PIP_NO_INDEX="1", PIP_FIND_LINKS=".")
    give_keys(first, others)
    for host in hosts:
        set_up_etcd(host)
    until(lambda: healthy(first) == 3, "all members of etcd are healthy")
    for host in hosts:
        start(host)
    until(lambda: first.attempt("dws status").stdout.count(" alive ") == 3, "all web servers are alive")
    until(lambda: sorted(balancers(first).values()) == ["following", "following", "leading"], "all can lead")
