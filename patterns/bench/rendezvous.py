"""Rendezvous hashing benchmark: the lookup rate, against one hash of the key, which every scheme needs."""

import time
from functools import partial
from hashlib import blake2b
from typing import Final

from patterns.bench.measure import beside
from patterns.rendezvous import Rendezvous

KEYS: Final = [f"/site/page-{number}.html".encode() for number in range(20_000)]
GROUPS: Final = (3, 10, 40)


def hashes() -> float:
    began = time.perf_counter()
    for key in KEYS:
        blake2b(key, digest_size=8).digest()
    return len(KEYS) / (time.perf_counter() - began)


def lookups(rendezvous: Rendezvous) -> float:
    keys = KEYS[: len(KEYS) // len(rendezvous)]
    began = time.perf_counter()
    for key in keys:
        rendezvous.owner(key)
    return len(keys) / (time.perf_counter() - began)


def run() -> None:
    print("rendezvous: lookups per second; the baseline is one hash of the key")
    for count in GROUPS:
        rendezvous = Rendezvous({f"group-{number}": 1.0 for number in range(count)})
        beside(f"{count:2} groups", hashes, partial(lookups, rendezvous), "keys/s")
