"""The rules by which the hosts in --hosts form one cluster."""

from contextlib import suppress
from itertools import product

import pytest

from dws.errors import ConfigError, TryAgain, WrongCluster
from dws.host.joining.admission import HostList, host_list, hosts_to_join

SECRET = "s" * 32


@pytest.mark.parametrize(
    ("hosts", "address", "machine", "own", "others"),
    [
        (["c", "B", "a", "a"], "", "b", "b", ("a", "c")),
        (["dws-0.dws", "dws-1.dws"], "", "DWS-1", "dws-1.dws", ("dws-0.dws",)),
        (["[fd00::1]", "fd00::2"], "fd00::1", "x", "fd00::1", ("fd00::2",)),
    ],
)
def test_host_finds_its_own_entry(hosts, address, machine, own, others):
    found = host_list(hosts, f"{SECRET}\r\n", address, machine)
    assert found == HostList(own, others, SECRET) and SECRET not in repr(found)


@pytest.mark.parametrize(
    ("hosts", "secret", "error"),
    [
        ([], SECRET, "needs the addresses of all hosts"),
        (["a", "b"], "", "at least 32 characters, but it has 0"),
        (["a", "b"], SECRET[1:], "but it has 31"),
        (["b", "c"], SECRET, "cannot tell which of b, c is this host"),
        (["a.north", "a.south"], SECRET, "cannot tell which"),
        *((["a", it], SECRET, "without ports") for it in ("b:9000", "b c", "http://b", "b{1...4}", "::")),
    ],
)
def test_invalid_list_is_refused(hosts, secret, error):
    with pytest.raises(ConfigError, match=error):
        host_list(hosts, secret, "", "a")


def test_only_the_lowest_host_founds_and_only_if_all_others_are_empty():
    founders = []
    for own, answers in product("abc", product((None, "", "cluster"), repeat=2)):
        hosts = host_list("cab", SECRET, own, "")
        clusters = {host: it for host, it in zip(hosts.others, answers, strict=True) if it is not None}
        members = None
        with suppress(TryAgain):
            members = hosts_to_join(hosts, clusters)
        assert bool(members) == ("cluster" in answers)
        if members == []:
            founders.append((own, answers))
    assert founders == [("a", ("", ""))]


def test_host_does_not_choose_between_two_clusters():
    with pytest.raises(WrongCluster, match="b, c belong to different clusters"):
        hosts_to_join(HostList("a", ("b", "c"), SECRET), {"b": "1", "c": "2"})
