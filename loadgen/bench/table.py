"""What is measured and what is wanted of it: the keys, their titles, the goals.

What lives here: the list. What must not: measuring (stages, growth), judging (figures).
"""

from typing import Final

from loadgen.bench.figures import Goal, Series
from loadgen.bench.jobs import Way

#: key → (title, unit), in the order in which a round measures.
BARE: Final = {
    "echo": ("bare ROUTER echo, 32 outstanding", "requests/s"),
    "echo-idle": ("bare ROUTER echo, one at a time: p50", "µs"),
    "chunks": ("bare chunk stream, 1 MiB not copied", "bytes/s"),
    "lmdb": ("LMDB: 4 KiB puts, 100 a commit, fsynced", "pages/s"),
    "append": ("append + fdatasync: 4 KiB, 100 each", "pages/s"),
    "append-large": ("append + fdatasync of twice 1 GiB", "bytes/s"),
}
CLUSTER: Final = {
    "lookup-idle": ("lookup, one at a time: p50", "µs"),
    "lookup-1": ("lookups, one name a request, 32 outstanding", "names/s"),
    "lookup-10": ("lookups, ten names a request, 32 outstanding", "names/s"),
    "read-1": ("4 KiB reads, one page a request, 16 outstanding", "pages/s"),
    "read-1-stale": ("4 KiB reads of 100 pages up to 1 s old, 16 outstanding", "pages/s"),
    "read-1-many": ("4 KiB reads, one page a request, 128 outstanding", "pages/s"),
    "read-10": ("4 KiB reads, ten pages a request, 16 outstanding", "pages/s"),
    "read-10-many": ("4 KiB reads, ten pages a request, 128 outstanding", "pages/s"),
    "read-40": ("4 KiB reads, forty pages a request, 16 outstanding", "pages/s"),
    "read-40-many": ("4 KiB reads, forty pages a request, 128 outstanding", "pages/s"),
    "put-100": ("4 KiB writes, batches of 100, two fsynced copies", "pages/s"),
    "put-1": ("4 KiB writes one at a time, 16 clients, two fsynced", "pages/s"),
    "open-p50": ("open load at half of capacity: p50", "µs"),
    "open-p99": ("open load at half of capacity: p99", "µs"),
    "up": ("one 1 GiB page up, two fsynced copies", "bytes/s"),
    "down": ("one 1 GiB page down, digests checked", "bytes/s"),
}
#: What a key begins with → who calls, how many of them, and that in words.
CROWDS: Final[dict[str, tuple[Way, int, str]]] = {
    "thread": ("threads", 1, "one thread"),
    "task": ("tasks", 1, "one asyncio task"),
    "tasks": ("tasks", 16, "16 asyncio tasks with one client"),
    "tasks-many": ("tasks", 128, "128 asyncio tasks with one client"),
    "threads": ("threads", 16, "16 threads with one client"),
    "apart": ("apart", 16, "16 threads with a client each"),
}
_WHO: Final = {"alone": "the operation alone, no client"} | {key: who for key, (_, _, who) in CROWDS.items()}
CALLERS: Final = {
    f"{key}-{call}": (f"4 KiB {what} by {who}", "pages/s")
    for call, what in (("read", "reads"), ("put", "writes"))
    for key, who in _WHO.items()
}
#: What is measured again with keys: by itself, so that a round without takes no longer.
_PAIRED: Final = ("chunks", "lookup-idle", "lookup-1", "lookup-10", "read-1", "read-10", "read-40", "put-100",
                  "up", "down")  # fmt: skip
KEYED: Final = {
    f"keys-{key}": (f"with keys: {title}", unit)
    for key, (title, unit) in {**BARE, **CLUSTER}.items()
    if key in _PAIRED
}
WEED: Final = {
    "weed-lookup": ("SeaweedFS master /dir/lookup, wrk -t1 -c32", "names/s"),
    "weed-write": ("weed benchmark -c 16 -replication 001: writes", "pages/s"),
    "weed-read": ("weed benchmark -c 16: reads", "pages/s"),
    "weed-read-many": ("weed benchmark -c 128: reads", "pages/s"),
    "weed-write-many": ("weed benchmark -c 128 -replication 001: writes", "pages/s"),
}
HTTP_DWS: Final = {
    "put-unleased": ("4 KiB writes one at a time, 16 clients, no visitors", "pages/s"),
    "put-leased": ("the same while a gateway has a visitor, and so a lease", "pages/s"),
    "http-gateway": ("dws gateway: redirect with lookup, wrk -t1 -c32", "requests/s"),
    "http-endpoint": ("dws endpoint: 4 KiB page, by its version", "requests/s"),
    "http-site": ("dws endpoint: 4 KiB page, by its name", "requests/s"),
    "http-site-256": ("dws endpoint: 4 KiB page, -c256", "requests/s"),
    "http-site-idle": ("dws endpoint: 4 KiB page, -c1: p50", "µs"),
    "http-endpoint-large": ("dws endpoint: 256 MiB page, by its version, -c4", "bytes/s"),
    "http-proxy": ("dws proxy gateway: 4 KiB page, by its name", "requests/s"),
    "http-proxy-new": ("dws proxy gateway: 4 KiB page, a new cookie each time", "requests/s"),
    "http-proxy-256": ("dws proxy gateway: 4 KiB page, -c256", "requests/s"),
    "http-proxy-idle": ("dws proxy gateway: 4 KiB page, -c1: p50", "µs"),
    "http-proxy-large": ("dws proxy gateway: 256 MiB page, -c4", "bytes/s"),
    "http-put": ("dws proxy gateway: 4 KiB uploads, -c16, two fsynced copies", "requests/s"),
    "http-workers-1": ("dws proxy gateway, one worker: 4 KiB page, -c64", "requests/s"),
    "http-workers-2": ("dws proxy gateway, two workers: 4 KiB page, -c64", "requests/s"),
    "https-proxy": ("dws proxy gateway: 4 KiB page by HTTPS", "requests/s"),
    "http-disk-first": ("dws endpoint: first reads of 20,000 pages of 4 KiB", "requests/s"),
    "http-disk": ("dws endpoint: 20,000 pages of 4 KiB in turn, from its store", "requests/s"),
}
HTTP_WEED: Final = {"http-weed": ("SeaweedFS volume server: 4 KiB file", "requests/s")}
HTTP_NGINX: Final = {
    "http-nginx": ("nginx, one worker: 4 KiB file", "requests/s"),
    "http-nginx-new": ("nginx, one worker: 4 KiB file, a new cookie each time", "requests/s"),
    "http-nginx-256": ("nginx, one worker: 4 KiB file, -c256", "requests/s"),
    "http-nginx-idle": ("nginx, one worker: 4 KiB file, -c1: p50", "µs"),
    "https-nginx": ("nginx, one worker: 4 KiB file by HTTPS", "requests/s"),
    "http-nginx-disk": ("nginx, one worker: 20,000 files of 4 KiB in turn", "requests/s"),
    "http-nginx-large": ("nginx, one worker: 256 MiB file, -c4", "bytes/s"),
}
APPS_DWS: Final = {
    "app": ("dws: hello-world WSGI app through a proxy gateway, wrk -t1 -c32", "requests/s"),
    "app-p99": ("the same at half of that rate: p99", "µs"),
}
APPS_PEER: Final = {
    "app-peer": ("the same app under Granian, behind nginx", "requests/s"),
    "app-peer-p99": ("… at half of that rate: p99", "µs"),
}
_OBJECTS: Final = {
    "get": ("1,000 objects of 4 KiB got in turn, -c16", "requests/s"),
    "put": ("4 KiB objects put, -c16", "requests/s"),
    "up": ("1 GiB up, 10 parts of 8 MiB at a time", "bytes/s"),
    "down": ("1 GiB down, 10 ranges of 8 MiB at a time", "bytes/s"),
}
S3_DWS: Final = {f"s3-{key}": (f"dws by S3: {title}", unit) for key, (title, unit) in _OBJECTS.items()} | {
    "s3-list": ("dws by S3: CPU to list 1,000 of 100,000 objects", "ms"),
    "s3-list-folders": ("dws by S3: CPU to list their 1,000 folders", "ms"),
}
S3_WEED: Final = {f"weed-s3-{key}": (f"weed s3: {title}", unit) for key, (title, unit) in _OBJECTS.items()}
_OF_A_SITE: Final = {
    "page": "4 KiB page at a proxy gateway",
    "part": "4 KiB script there, with a cookie",
    "redirect": "redirect at a gateway",
}
RELEASES: Final = {
    f"{side}-{key}": (f"{side} site: {title}", "requests/s")
    for key, title in _OF_A_SITE.items()
    for side in ("ordinary", "released")
}
GROWTH: Final = {
    "grow-lookup-few": ("lookup at 1,000 pages: the balancer's CPU a name", "µs"),
    "grow-lookup-many": ("lookup at 1,000,000 pages: the balancer's CPU a name", "µs"),
    "grow-memory": ("balancer's own memory a page, at 1,000,000", "bytes"),
    "grow-sync": ("page copies synchronised after a start", "copies/s"),
    "grow-put-fresh": ("puts into an empty cluster", "pages/s"),
    "grow-put-old": ("puts after overwriting everything ten times", "pages/s"),
    "grow-space-5": ("bytes on disk after overwriting five times", "MB"),
    "grow-space-10": ("bytes on disk after overwriting ten times", "MB"),
    "grow-cpu-one-2": ("CPU a page read, one a request, 8 outstanding a server, 2 servers", "µs"),
    "grow-cpu-one-8": ("CPU a page read, one a request, 8 outstanding a server, 8 servers", "µs"),
    "grow-cpu-2": ("CPU a page read, ten a request, 16 outstanding, 2 servers", "µs"),
    "grow-cpu-8": ("CPU a page read, ten a request, 16 outstanding, 8 servers", "µs"),
}
ROUNDS: Final = BARE | CLUSTER | CALLERS | WEED | HTTP_DWS | HTTP_WEED | HTTP_NGINX | APPS_DWS | APPS_PEER
ALL: Final = {**ROUNDS, **KEYED, **S3_DWS, **S3_WEED, **RELEASES, **GROWTH}

_VISITS: Final = (
    Goal("http-proxy", "http-nginx", 0.8, "4 KiB from a proxy gateway against nginx"),
    Goal("http-proxy-256", "http-nginx-256", 0.8, "4 KiB from a proxy gateway, 256 connections"),
    Goal("http-proxy-idle", "http-nginx-idle", 1.5, "p50 of a proxy gateway, one connection", at_most=True),
    Goal("http-proxy-new", "http-nginx-new", None, "4 KiB from a proxy gateway, a new cookie each time"),
    Goal("http-site", "http-nginx", 0.8, "4 KiB from a web server against nginx"),
    Goal("http-site-256", "http-nginx-256", 0.8, "4 KiB from a web server, 256 connections"),
    Goal("http-site-idle", "http-nginx-idle", 1.5, "p50 of a web server, one connection", at_most=True),
    Goal("http-disk", "http-nginx-disk", 0.7, "4 KiB pages that are not in memory against nginx"),
    Goal("http-disk-first", "http-nginx-disk", None, "the first reads of those pages against nginx"),
    Goal("http-endpoint-large", "http-nginx-large", 0.8, "256 MiB by HTTP against nginx, bytes a second"),
    Goal("http-gateway", "weed-lookup", 1.5, "HTTP redirects against SeaweedFS's lookups"),
    Goal("http-workers-2", "http-workers-1", 1.5, "two workers against one"),
    Goal("put-leased", "put-unleased", 0.9, "puts with a gateway that holds a lease against without"),
    Goal("https-proxy", "https-nginx", 0.7, "4 KiB by HTTPS against nginx"),
)
_CALLS: Final = (
    Goal("tasks-read", "weed-read", 1.3, "4 KiB reads of 16 asyncio tasks against weed benchmark"),
    Goal("tasks-many-read", "weed-read-many", 4, "4 KiB reads of 128 tasks against weed benchmark -c 128"),
    Goal("tasks-put", "weed-write", 1.8, "4 KiB writes of 16 tasks, fsynced, against weed, not fsynced"),
    Goal("tasks-many-put", "weed-write-many", 4, "4 KiB writes of 128 tasks against weed benchmark -c 128"),
    Goal("threads-read", "apart-read", 1.5, "reads of 16 threads: one client against one each"),
    Goal("threads-put", "apart-put", 1.5, "writes of 16 threads: one client against one each"),
    Goal("http-put", "weed-write", 1.5, "4 KiB uploads by HTTP, fsynced, against weed, not fsynced"),
    # Aims: a client that costs nothing has a ratio of 1, and misses it every other time.
    Goal("thread-read", "alone-read", 1, "reads of one thread against the operation alone", aim=True),
    Goal("thread-put", "alone-put", 1, "writes of one thread against the operation alone", aim=True),
    Goal("task-read", "alone-read", 1, "reads of one task against the operation alone", aim=True),
    Goal("task-put", "alone-put", 1, "writes of one task against the operation alone", aim=True),
)
GOALS: Final = (
    Goal("lookup-1", "weed-lookup", 1.5, "lookups, one name a request, against SeaweedFS's"),
    Goal("lookup-10", "weed-lookup", 10, "lookups, ten names a request, names against SeaweedFS's"),
    Goal("read-1", "weed-read", 1.5, "4 KiB reads, one page a request, against weed benchmark"),
    Goal("read-10", "weed-read", 5, "4 KiB reads, ten pages a request, against weed benchmark"),
    Goal("read-40", "weed-read", 8, "4 KiB reads, forty pages a request, against weed benchmark"),
    Goal("read-1-many", "weed-read-many", 1.5, "one page a request, 128 outstanding on both sides"),
    Goal("read-10-many", "weed-read-many", 5, "ten pages a request, 128 outstanding"),
    Goal("read-40-many", "weed-read-many", 8, "forty pages a request, 128 outstanding"),
    Goal("put-100", "weed-write", 6, "4 KiB writes, batches of 100, fsynced, against weed, not fsynced"),
    Goal("put-1", "weed-write", 1, "4 KiB writes one at a time, fsynced, against weed, not fsynced"),
    *_CALLS,
    Goal("down", "chunks", 0.6, "1 GiB down against the bare chunk stream"),
    Goal("up", "append-large", 0.6, "1 GiB up against append + fdatasync of 2 GiB"),
    Goal("lookup-idle", "echo-idle", 1.5, "p50 of a lone lookup against the bare echo's", at_most=True),
    Goal("open-p99", "open-p50", 10, "p99 against p50, open load, half of capacity", at_most=True, aim=True),
    Goal("lookup-1", "echo", None, "lookups, one name a request, against the bare echo"),
    Goal("read-1", "echo", None, "4 KiB reads, one page a request, against the bare echo"),
    Goal("put-100", "lmdb", None, "4 KiB writes, batches of 100, against LMDB's commits, one copy"),
    *_VISITS,
    Goal("http-endpoint", "http-weed", 1.8, "4 KiB by HTTP against SeaweedFS"),
    Goal("http-endpoint", "http-nginx", 0.8, "4 KiB by HTTP against nginx"),
    Goal("http-proxy", "http-weed", 1.0, "4 KiB from a proxy gateway against SeaweedFS's volume server"),
    Goal("http-proxy-large", "http-nginx-large", 0.5, "256 MiB from a proxy gateway against nginx"),
    Goal("app", "app-peer", 0.5, "a hello-world app against Granian behind nginx"),
    Goal("app-p99", "app-peer-p99", 2, "… p99, each at half of its capacity", at_most=True),
    Goal("keys-lookup-1", "lookup-1", 0.6, "lookups with keys against those without"),
    Goal("keys-read-10", "read-10", 0.6, "4 KiB reads, ten pages a request, with keys against without"),
    Goal("keys-down", "down", 0.4, "1 GiB down with keys against without", aim=True),
    Goal("keys-chunks", "chunks", None, "the bare chunk stream, encrypted against not"),
    Goal("keys-down", "keys-chunks", None, "1 GiB down with keys against the bare encrypted stream"),
    *(
        Goal(f"released-{key}", f"ordinary-{key}", 0.95, f"{title}: released against ordinary")
        for key, title in _OF_A_SITE.items()
    ),
    Goal("s3-get", "weed-s3-get", 1.2, "4 KiB objects got against weed s3"),
    Goal("s3-put", "weed-s3-put", 1.2, "4 KiB objects put, fsynced, against weed s3, not fsynced"),
    Goal("s3-up", "weed-s3-up", 1, "1 GiB up in parts, fsynced, against weed s3, not fsynced"),
    Goal("s3-down", "weed-s3-down", 1, "1 GiB down in ranges against weed s3"),
    Goal("s3-list", "", 50, "a listing of 1,000 objects, ms of CPU in all", at_most=True),
    Goal("s3-list-folders", "", 50, "a listing of 1,000 folders, ms of CPU in all", at_most=True),
    Goal("grow-lookup-many", "grow-lookup-few", 1.5, "a lookup's cost at 1,000,000 pages", at_most=True),
    Goal("grow-memory", "", 400, "balancer's own memory, bytes a page", at_most=True),
    Goal("grow-sync", "", 200_000, "page copies synchronised a second"),
    Goal("grow-put-old", "grow-put-fresh", 0.8, "puts after overwriting ten times against fresh ones"),
    Goal("grow-space-10", "grow-space-5", 1.2, "space, overwritten ten times against five", at_most=True),
    Goal("grow-cpu-one-8", "grow-cpu-one-2", 1.2, "CPU a page read, 8 servers against 2", at_most=True),
    Goal("grow-cpu-8", "grow-cpu-2", 1.2, "the same, ten a request, no more load", at_most=True),
)  # fmt: skip

#: For --only: what to say for several keys at once.
GROUPS: Final = {
    "bare": tuple(BARE),
    "cluster": tuple(CLUSTER),
    "weed": tuple(WEED),
    "http": (*HTTP_DWS, *HTTP_WEED, *HTTP_NGINX),
    "visits": tuple(key for goal in _VISITS for key in (goal.subject, goal.peer)),
    "callers": tuple(key for goal in _CALLS for key in (goal.subject, goal.peer)),
    "apps": (*APPS_DWS, *APPS_PEER),
    "lookups": ("echo", "echo-idle", "lookup-idle", "lookup-1", "lookup-10", "weed-lookup"),
    "reads": (
        "echo",
        "read-1",
        "read-1-stale",
        "read-10",
        "read-40",
        "weed-read",
        "read-1-many",
        "read-10-many",
        "read-40-many",
        "weed-read-many",
    ),
    "writes": ("lmdb", "append", "put-100", "put-1", "weed-write"),
    "large": ("chunks", "append-large", "up", "down"),
    "open": ("open-p50", "open-p99"),
    "keys": (*_PAIRED, *KEYED),
    "releases": tuple(RELEASES),
    "s3": (*S3_DWS, *S3_WEED),
    "growth": tuple(GROWTH),
}


def chosen(only: tuple[str, ...], *, growth: bool) -> list[str]:
    """The keys that these words stand for; KeyError with those that stand for none."""
    if not only:
        return [*ROUNDS, *(GROWTH if growth else ())]
    unknown = [word for word in only if word not in ALL and word not in GROUPS]
    if unknown:
        raise KeyError(", ".join(unknown))
    wanted = {key for word in only for key in GROUPS.get(word, (word,))}
    wanted |= set(GROWTH) if growth else set()
    return [key for key in ALL if key in wanted]


def goals_of(keys: list[str]) -> list[Goal]:
    """Those whose sides are both measured."""
    return [goal for goal in GOALS if goal.subject in keys and (not goal.peer or goal.peer in keys)]


def series_of(key: str) -> Series:
    return Series(key, *ALL[key])
