"""The hosts on which a key may reach an upstream. tests/access/test_apply_table.py has the other limits."""

import asyncio
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from dws.config.change import Change
from dws.declared.scope import Scope
from dws.errors import NotAllowed
from dws.routing.validation import checked_domain
from dws.tenancy.records import AccessKey, Domain, Rule
from tests.tenancy.test_config import config_of

KEY = AccessKey("ci", "id", domains=("a.test",), upstreams=("http://localhost:1", "http://localhost:2"))
HOSTS = {"one": "1", "two": "2"}


def check(rule, hosts=HOSTS):
    """Check a key's rule in a domain for which an admin has put `localhost:1` on the host `one`."""

    def stored(config, rule):
        return checked_domain(config, Domain("a.test", is_for_proxies=True, rules=(rule,)), hosts)

    config = config_of(stored(config_of(), Rule(proxy=(":1",), on=("one",))))
    change = Change.to(config, stored(config, rule))
    asyncio.run(Scope(KEY, config, hosts).check_changes(None, [change]))


def test_key_may_use_a_host_that_an_admin_has_chosen_or_the_only_host():
    check(Rule(path="/api/*", proxy=(":1",), on=("one",)))
    check(Rule(proxy=(":2",)), {"one": "1"})


@pytest.mark.parametrize(
    "rule",
    [
        Rule(proxy=(":1",), on=("two",)),
        Rule(proxy=(":1", ":2"), on=("one",)),
        Rule(forward_auth="http://localhost:1/auth", on=("two",)),
    ],
)
def test_key_may_not_choose_the_host_of_an_upstream(rule):
    with pytest.raises(NotAllowed, match="may not choose the host"):
        check(rule)


@pytest.mark.parametrize(
    ("site", "upstream", "is_refused"),
    [("/shop/a/", ":2", True), ("/blog/", ":1", True), ("/blog/", ":2", False)],
)
def test_key_may_not_mark_what_an_admin_guards(site, upstream, is_refused):
    guarded = Domain("b.test", "/shop/", rules=(Rule(allow=("10.0.0.0/8",), proxy=("127.0.0.1:1",)),))
    config = config_of(guarded, own := Domain("a.test", site, rules=(Rule(proxy=(upstream,)),)))
    change = Change.to(config, replace(own, rules=(*own.rules, Rule(path="/staff", public=True))))
    with pytest.raises(NotAllowed, match="an admin has protected") if is_refused else nullcontext():
        asyncio.run(Scope(KEY, config, HOSTS).check_changes(None, [change]))
