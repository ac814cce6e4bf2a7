"""Whether another web server answers this one: the balancer asks, to find pairs that cannot talk.

What lives here: the question to the other server, and what its answer or silence says. What must
not: what follows from it, which is the balancer's to decide.

A line that is full of pages may keep the answer waiting for long. So a server that sent a part of a copy
meanwhile has answered.
"""

from collections.abc import Mapping
from typing import Any

from dws.effects import Answer, Effects, Purpose
from dws.limits import REACH_S
from dws.messages import Ping, Pong, Reached, ServerRef
from dws.webserver.effects import AskPeer


class Greeted(Purpose, frozen=True):
    """What a Ping to another web server is for. token: of the request; heard: how many answers to copies
    had come from that server before."""

    token: int
    server: int
    incarnation: int
    heard: int


def ask(token: int, server: ServerRef, heard: Mapping[int, int]) -> Effects:
    tag = Greeted(token, server.number, server.incarnation, heard.get(server.number, 0))
    return [AskPeer(server.endpoint, Ping(), tag, REACH_S)]


def answered(tag: Greeted, message: Any) -> Effects:
    """Another server at that address, or another life of it, is not the one that was meant."""
    is_meant = isinstance(message, Pong) and message.incarnation == tag.incarnation
    return [Answer(tag.token, Reached(is_meant))]


def unanswered(tag: Greeted, heard: Mapping[int, int]) -> Effects:
    return [Answer(tag.token, Reached(heard.get(tag.server, 0) > tag.heard))]
