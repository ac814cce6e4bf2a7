"""docs/guides/one-server.md, followed word for word: from an empty host to HTTPS, and on to three hosts.

The hosts reach only each other. Therefore `dws setup --acme` also gets the test authority's flags, curl is
told where the domain points, pip has its packages in a directory, and apt and scp are stand-ins.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.authority import FLAGS, ISSUING_ROOT, SETTINGS, authority, point
from tests.deploy.conftest import ROOT, SHARED
from tests.deploy.hosts import Host, Hosts
from tests.deploy.pages import Page, configure
from tests.pebble import needs_pebble
from tests.waiting import until

#: The public addresses. Each host also has one in the guide's private network.
ADDRESSES = {"one": "192.0.2.10", "two": "192.0.2.11", "three": "192.0.2.12"}
HAVE_DISKS = True
GUIDE = Page("guides/one-server.md")
INSTALL, *_ = GUIDE.commands("Install and deploy")
DOMAIN = "www.example.org"
SITE = ROOT / "examples" / "site"
INDEX = (SITE / "index.html").read_text("utf-8")
STAND_INS = {"apt": "exit 0", "scp": f'cp "{SHARED}/$1" "$2"'}


def prepare(host: Host, private_address: str) -> None:
    for name, script in STAND_INS.items():
        host.run(f"printf '#!/bin/sh\\n%s\\n' '{script}' | install /dev/stdin /usr/local/bin/{name}")
    drop_in = "/etc/systemd/network/10-test.network.d"
    host.run(f"mkdir {drop_in}; printf '[Network]\\nAddress={private_address}/24\\n' > {drop_in}/own.conf")
    host.run(f"ip address add {private_address}/24 dev host0")


def follow(host: Host, commands: str) -> str:
    """Run commands of the guide in the directory that has the wheel."""
    commands = re.sub(r"--acme \S+", rf"\g<0> {FLAGS}", commands)
    return host.run(f"cd wheels\n{commands}", PIP_NO_INDEX="1", PIP_FIND_LINKS=".")


def visit(visitor: Host, gateway: str, url: str, flags: str = "") -> str:
    """Return curl's output, or "" if the request or the verification of the certificate fails."""
    options = f"-s --max-time 60 --cacert {ISSUING_ROOT} --connect-to '::{gateway}:' {flags}"
    done = visitor.attempt(f"curl {options} {url}")
    return "" if done.returncode else done.stdout


def public_ports(host: Host) -> set[int]:
    """Return the TCP ports that listen on an address other than loopback and the private network."""
    listeners = [line.split()[3].rpartition(":") for line in host.run("ss -Hltn").splitlines()]
    return {int(port) for address, _, port in listeners if not address.startswith(("127.", "10.0.0."))}


def findings(host: Host) -> list[str]:
    report = json.loads(host.attempt("dws doctor --json").stdout)
    return [finding["code"] for finding in report["problems"] + report["notices"]]


def installed_state(host: Host) -> str:
    return host.run("sha256sum /etc/dws/*; systemctl show -p MainPID -p NRestarts 'dws-*' | sort")


def test_the_guide_has_at_most_five_commands() -> None:
    assert len(GUIDE.commands("Install and deploy")) == 1
    commands = re.split(r"\n|&&|[;|]", INSTALL.strip().removeprefix("apt update && "))
    assert len(commands) <= 5
    assert re.fullmatch(rf"dws deploy .* --domain {DOMAIN}", commands[-1])


def go_online(first: Host, visitor: Host) -> None:
    *install, setup, deploy = INSTALL.splitlines()
    follow(first, "\n".join(install))
    first.run("systemd-run --unit=other-server --service-type=exec python3 -m http.server -d /srv 80")
    until(lambda: public_ports(first) == {80}, "another web server listens")
    assert "port 80 is in use by python3" in first.attempt(f"{setup} {FLAGS}").stdout
    first.run("test ! -e /etc/dws; systemctl stop other-server")

    follow(first, setup)
    [url] = re.findall(r"https?://\S+", follow(first, deploy))
    assert url == f"https://{DOMAIN}/" and url in GUIDE.section("Install and deploy")
    assert json.loads(first.run("dws cert ls --json"))[0]["state"] == "valid"
    until(lambda: visit(visitor, first.address, url) == INDEX, "the gateway has loaded the certificate")
    assert visit(first, "[::1]", url) == INDEX
    redirect = visit(visitor, first.address, f"http://{DOMAIN}/docs/", "-o /dev/null -w '%{redirect_url}'")
    assert redirect == f"{url}docs/"


def check_safe_defaults(first: Host, visitor: Host) -> None:
    assert public_ports(first) == {80, 443}
    status = "-o /dev/null -w '%{http_code}'"
    for host in (DOMAIN, first.address):
        for path in ("/_dws/", "/_dws/status", "/_dws/metrics"):
            url = f"https://{DOMAIN}{path}"
            assert visit(visitor, first.address, url, f"{status} -H 'Host: {host}'") == "404"
    upload = f"{status} -X PUT -d text -H 'Host: {first.address}'"
    assert visit(visitor, first.address, f"https://{DOMAIN}/new.html", upload) == "401"
    assert "<title>" in first.fetched(re.findall(r"http://\S+/", GUIDE.section("Check the server"))[0])
    assert re.search(rf"{DOMAIN} .* valid", follow(first, GUIDE.commands("Check the server")[0]))
    assert findings(first) == ["single-copy"]


def deploy_with_wrong_dns(first: Host, elsewhere: Host) -> None:
    point("wrong.example.org", elsewhere)
    printed = first.run("dws deploy /opt/dws/share/dws/site --to /www --domain wrong.example.org")
    assert "wrong.example.org has no certificate yet" in printed
    first.run("dws domain rm wrong.example.org")


def deploy_from_elsewhere(first: Host, laptop: Host) -> None:
    heading = "Deploy from another computer"
    on_server, on_laptop = GUIDE.commands(heading)
    configure(first, *GUIDE.settings(heading))
    [token] = re.findall(r"^DWS_TOKEN=(\S+)$", follow(first, on_server), re.M)
    until(lambda: visit(laptop, first.address, "https://dws.example.org/health"), "the gateway has its name")
    laptop.run(f"echo {first.address} dws.example.org >> /etc/hosts; cp -r /opt/dws/share/dws/site .")
    variables = {"PATH": "/opt/dws/bin:/usr/bin", "SSL_CERT_FILE": ISSUING_ROOT}
    assert f"https://{DOMAIN}/" in laptop.run(on_laptop.replace("=TOKEN", f"={token}"), **variables)


def add_console(first: Host, visitor: Host) -> None:
    heading = "Add the console"
    configure(first, GUIDE.settings(heading)[0] + SETTINGS)
    [token] = re.findall(r"^DWS_TOKEN=(\S+)$", follow(first, *GUIDE.commands(heading)), re.M)
    [url] = re.findall(r"https://\S+/", GUIDE.section(heading))
    until(lambda: "<title>" in visit(visitor, first.address, url), "the console has its certificate")

    def call(route: str, flags: str = "") -> dict:
        signed_in = f"--oauth2-bearer {token} {flags}"
        return json.loads(visit(visitor, first.address, f"'{url}api/{route}'", signed_in))

    # These need a directory and a child process, which the unit's sandbox must allow.
    visitor.run("""printf '{"files": [{"path": "/index.html", "size": 3}]}\\nnew' > deploy-body""")
    assert call("deploys?site=/www&preview=true", "--data-binary @deploy-body")["is_new"]
    assert [notice["code"] for notice in call("doctor")["notices"]] == ["single-copy"]
    [domain] = call("site?site=/www")["domains"]
    assert (domain["url"], domain["certificate"]["state"]) == (f"https://{DOMAIN}/", "valid")


def run_setup_again(first: Host) -> None:
    before = installed_state(first)
    follow(first, INSTALL.splitlines()[-2])
    assert "does not overwrite it" in first.attempt("dws setup --acme other@example.org").stdout
    assert "need 2 live web servers" in first.attempt("dws setup --copies 2").stdout
    assert installed_state(first) == before


@contextmanager
def rebooted(host: Host) -> Iterator[None]:
    host.switch_off()
    with host:
        yield


def grow(first: Host, others: list[Host]) -> None:
    """The hosts share one /opt/dws, so dws is installed on the others already."""
    open_up, join, raise_copies = GUIDE.commands("Grow to three hosts")
    # Unlike a deploy, a put can request a number of copies.
    first.run("dws put /opt/dws/share/dws/site --to /put")
    follow(first, open_up)
    first.run(f"install -D -m 600 /etc/dws/keys {SHARED}/root@10.0.0.1:/etc/dws/keys")
    for host in others:
        follow(host, join)
    follow(first, raise_copies)

    def has_two_copies() -> bool:
        status = json.loads(first.run("dws status --json"))
        none, one, two, more = status["page_copies"]
        # The configuration and the files that protect pages are on all three servers.
        return none == one == 0 < more < two

    until(has_two_copies, "every page has two copies")
    until(lambda: not findings(first), "dws doctor finds nothing")
    assert [public_ports(host) for host in (first, *others)] == [{80, 443, 9001}, set(), set()]


def lose_first_web_server(first: Host, second: Host, visitor: Host) -> None:
    first.run(f"systemctl stop dws-webserver@{first.name}")
    # The new gateway has nothing in its cache, so the certificate and the pages come from the second copies.
    follow(second, GUIDE.commands("Survive the loss of the first host")[0])
    assert public_ports(second) == {80, 443}
    for gateway in (first, second):
        until(lambda it=gateway: visit(visitor, it.address, f"https://{DOMAIN}/") == INDEX, "the site is up")
    first.run("mkdir new; echo new > new/index.html; dws deploy new --to /www")
    assert visit(visitor, second.address, f"https://{DOMAIN}/") == "new\n"


def start_over(host: Host) -> None:
    """Remove dws, try the setup for a reverse proxy, and remove dws again."""
    follow(host, GUIDE.commands("Remove dws from a host")[0])
    assert "1 web server, 1 copy" in host.run("dws setup")
    assert public_ports(host) == set()
    follow(host, INSTALL.splitlines()[-1])
    host.run(f"curl -f http://127.0.0.1:8080/_dws/tls/ask?domain={DOMAIN}")
    assert visit(host, "127.0.0.1", "http://127.0.0.1:8080/_dws/status", "-f") == ""
    follow(host, GUIDE.commands("Remove dws from a host")[0])


@pytest.mark.slow
@pytest.mark.timeout(1800)
@needs_pebble
def test_from_an_empty_host_to_https_and_three_hosts(hosts: Hosts, tmp_path: Path) -> None:
    first, second, third = hosts.values()
    url = f"https://{DOMAIN}/"
    back_up, restore = GUIDE.commands("What one disk does not protect against")
    for number, host in enumerate(hosts.values(), 1):
        prepare(host, f"10.0.0.{number}")
    with authority([first, second, third], tmp_path):
        go_online(first, third)
        check_safe_defaults(first, third)
        deploy_with_wrong_dns(first, third)
        deploy_from_elsewhere(first, third)
        add_console(first, third)
        run_setup_again(first)
        follow(first, back_up)
        first.run(f"tar -C / -cf {SHARED}/saved.tar srv/backup etc/dws")
        with rebooted(first):
            until(lambda: visit(third, first.address, url) == INDEX, "the site is up again")
            grow(first, [second, third])
            lose_first_web_server(first, second, third)

    # The authority has stopped, so the certificate can come only from the backup.
    start_over(third)
    third.run(f"tar -C / -xf {SHARED}/saved.tar")
    follow(third, restore)
    until(lambda: visit(second, third.address, url) == INDEX, "a new server has the restored site")
