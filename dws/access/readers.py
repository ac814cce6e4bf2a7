"""Compares who can read a page before and after a change. Every bulk change asks `exposure_of`."""

from collections.abc import Collection, Iterator
from enum import Enum, IntEnum
from typing import NamedTuple

from dws.access.exposure import Guards, Transition
from dws.access.password_settings import setting_for
from dws.access.visibility import is_public, opened_examples
from dws.protocol.names import is_below, site_of
from dws.protocol.releases import is_state
from dws.protocol.urls import is_rules_file
from dws.tenancy.config import ClusterConfig


class Readers(NamedTuple):
    """All that decides who can read a page at one time. `apps` has the prefixes whose pages apps hide."""

    config: ClusterConfig
    guards: Guards
    apps: Collection[str] = ()

    def serves(self, name: str) -> bool:
        """Return True if visitors can read a page, unless a password, a release or a rule stops them."""
        return is_public(self.config, name) and not (
            is_rules_file(name) or any(is_below(name, it) for it in self.apps)
        )


class Barrier(Enum):
    """What keeps visitors from a page. The values describe its loss."""

    PASSWORD_FILE = "{name} would lose its password from {source}"
    RELEASE = "a deployed site hides {name} from visitors, but would not hide {new_name}"
    RULE = "a rule in {source} blocks {name}, but {new_name} would be served"
    PASSWORD = "{name} would lose the password of {source}; see `dws password set`"
    PRIVACY = "visitors cannot read {name}, but {new_name} would be public"


class Reach(IntEnum):
    """How far a page is exposed."""

    #: It still has a protection, such as another password.
    LIMITED = 1
    #: Its protection is gone, but it is private or hidden for now.
    LATENT = 2
    PUBLIC = 3


class Exposure(NamedTuple):
    """A page that gains readers. `source` is the guard, or the prefix of the password, that it loses."""

    name: str
    new_name: str
    barrier: Barrier
    source: str
    reach: Reach

    def __str__(self) -> str:
        return self.barrier.value.format(name=self.name, new_name=self.new_name, source=self.source)


def exposure_of(before: Readers, after: Readers, name: str, new_name: str) -> Exposure | None:
    """Return how the content that was called `name` gains readers as `new_name`, or None if it gains none."""
    for barrier, source in _lost_barriers(before, after, name, new_name):
        return Exposure(name, new_name, barrier, source, reach_of(after, new_name, barrier))
    return None


def reach_of(after: Readers, name: str, lost: Barrier) -> Reach:
    if setting_for(after.config, name) or after.guards.rule_for(name):
        return Reach.LIMITED
    if any(map(after.serves, _stand_ins(after.config, name, name))) and not after.guards.hiding_state(name):
        return Reach.PUBLIC
    # A release is no substitute for a password, because a rollback ends it.
    return Reach.LIMITED if lost in (Barrier.PRIVACY, Barrier.RULE) else Reach.LATENT


def _stand_ins(config: ClusterConfig, name: str, new_name: str) -> dict[str, str]:
    """Map the names by which to judge a page's visibility after a change to those before it.

    A site's list of releases stands for all their files, of which a bucket policy may open only some.
    """
    if not (is_state(name) and is_state(new_name)):
        return {new_name: name}
    old, new = f"{site_of(name)}/", f"{site_of(new_name)}/"
    return {it: old + it.removeprefix(new) for it in (new, *opened_examples(config, new).values())}


def _lost_barriers(
    before: Readers, after: Readers, name: str, new_name: str
) -> Iterator[tuple[Barrier, str]]:
    guards, setting = Transition(before.guards, after.guards), setting_for(before.config, name)
    stand_ins = _stand_ins(after.config, name, new_name)
    has_other_setting = setting is not setting_for(after.config, new_name) and any(
        is_public(after.config, it) for it in stand_ins
    )
    if before.guards.rule_for(name) and (has_other_setting or guards.widens(name, new_name)):
        yield Barrier.PASSWORD_FILE, before.guards.password_file(name)
    if (state := before.guards.hiding_state(name)) and not after.guards.hiding_state(new_name):
        yield Barrier.RELEASE, state
    if (rules := guards.lost_rule(name, new_name)) and after.serves(new_name):
        yield Barrier.RULE, rules
    if setting and has_other_setting:
        yield Barrier.PASSWORD, setting.prefix
    if any(after.serves(new) and not before.serves(old) for new, old in stand_ins.items()):
        yield Barrier.PRIVACY, ""
