"""Compare rendezvous hashing with a classic hashing scheme for assigning pages to servers.

    python -m examples.rendezvous_or_classic

The classic scheme takes the last two decimal digits of a string hash with multiplier 31, and splits the range
0 to 99 into one equal segment per server. For each scheme, the output shows how evenly pages are spread and
how many move when a server is added.
"""

from patterns.zeromq import interrupts

if __name__ == "__main__":
    interrupts.begin()  # exit cleanly on Ctrl-C, even during the imports below

from collections import Counter
from collections.abc import Callable
from functools import cache

from patterns.rendezvous import Rendezvous

PAGES = 10_000
SERVERS = (2, 3, 4, 7, 10, 30)
NAMES = {
    "numbered": [f"/page-{number}.html" for number in range(PAGES)],
    "dated": [f"/{1990 + n % 36}/{n // 36 % 12 + 1:02}/{n // 432:02}.html" for n in range(PAGES)],
    "even ids": [f"/id/{2 * number}" for number in range(PAGES)],
}
Owner = Callable[[str], int]


@cache
def last_two_digits(name: str) -> int:
    value = 0
    for character in name:
        value = (31 * value + ord(character)) % (1 << 32)
    return value % 100


def classic(servers: int) -> Owner:
    return lambda name: last_two_digits(name) * servers // 100


def rendezvous(servers: int) -> Owner:
    hashing = Rendezvous({str(number): 1.0 for number in range(servers)})
    return lambda name: int(hashing.owner(name.encode()))


def shares(names: list[str], owner: Owner, servers: int) -> tuple[float, float]:
    """Return the fullest server's pages / the mean, and chi-square per degree of freedom (1 if random)."""
    counts = Counter(map(owner, names))
    mean = len(names) / servers
    chi_square = sum((counts[server] - mean) ** 2 / mean for server in range(servers))
    return max(counts.values()) / mean, chi_square / (servers - 1)


def moved(names: list[str], before: Owner, after: Owner) -> float:
    return sum(before(name) != after(name) for name in names) / len(names)


def main() -> None:
    print("fullest: pages on the fullest server / mean. chi²: per degree of freedom, about 1 if random.")
    print("moved: pages that change owner when a server is added; the minimum is in parentheses.\n")
    print(f"{'':10}{'':>8}{'classic':>27}{'rendezvous':>27}")
    columns = f"{'fullest':>9}{'chi²':>8}{'moved':>10}"
    print(f"{'names':10}{'servers':>8}{columns}{columns}")
    for kind, names in NAMES.items():
        for servers in SERVERS:
            line = f"{kind:10}{servers:8}"
            for scheme in (classic, rendezvous):
                fullest, chi_square = shares(names, scheme(servers), servers)
                moving = moved(names, scheme(servers), scheme(servers + 1))
                line += f"{fullest:9.3f}{chi_square:8.1f}{moving:10.1%}"
            print(f"{line}  ({1 / (servers + 1):.1%})")


if __name__ == "__main__":
    main()
