"""The listing iterator, against the balancer's state machine."""

import pytest

from dws.balancer.core.events import Tick
from dws.protocol.messages import List, Record, Versions, View
from dws.protocol.names import ALL_KINDS, DATA, FILES, OBJECTS, Kind, kind_of
from dws.sdk.paging import Pager, VersionPager
from tests.balancer.desk import Desk
from tests.catalog.disk.decisions import decision

FOLDERS = ["/_dws/config/keys/", "/_dws/s3/parts/", "/a/_dws-releases/"]
NEIGHBOURS = ["/_dws-a", "/_dws/apps/a", "/_dws0", "/a/ ", "/a/_dws-releases.txt", "/a/_dws-releases0", "/z"]
NAMES = sorted([*NEIGHBOURS, *(f"{folder}{number}" for folder in FOLDERS for number in range(40))])


@pytest.fixture
def ask():
    desk = Desk()
    desk.happen(Tick(desk.now + desk.wall_offset_s))
    for name in NAMES:
        page = Record(name, 1, bytes(16), 0, bytes(32), b"", "", 1.0, 1)
        desk.balancer.catalog.apply(decision(0, [page]), [], desk.now)

    async def ask(request):
        token = desk.ask(request)
        while token not in desk.answers:
            desk.happen(Tick())
        return desk.answers[token]

    return ask


@pytest.mark.parametrize("limit", [1, 7, 1000])
@pytest.mark.parametrize("kinds", [FILES, OBJECTS, DATA, ALL_KINDS, {Kind.MARKER}, {Kind.CONFIG}])
def test_pager_yields_exactly_the_wanted_kinds(ask, kinds, limit):
    listed = [it.name for reply in Pager(ask, List("/", "", limit), kinds) for it in reply.records]
    assert listed == [name for name in NAMES if kind_of(name) in kinds]


def test_unwanted_folder_costs_one_request_and_is_reported_once(ask):
    skipped = []
    assert len(list(Pager(ask, List("/", "", 10), FILES, skipped.append))) == 3
    assert skipped == ["/_dws/", "/a/_dws-releases/"]


def test_version_pager_jumps_over_releases(ask):
    replies = VersionPager(ask, Versions("/a/", View.ALL, 10), FILES)
    names = [[it.name for it in reply.versions] for reply in replies]
    assert names == [["/a/_dws-releases.txt"], ["/a/_dws-releases0"]]
