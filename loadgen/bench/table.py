"""What is measured and what is wanted of it: the keys, their titles, the goals.

What lives here: the list. What must not: measuring (stages, growth), judging (figures).
"""

from typing import Final

from loadgen.bench.figures import Goal, Series
from loadgen.bench.jobs import Way

#: key → (title, unit), in the order in which a round measures.
BARE: Final = {
    "echo": ("plain ZeroMQ echo server, 32 outstanding", "requests/s"),
    "echo-idle": ("plain ZeroMQ echo server, one at a time: p50", "µs"),
    "chunks": ("plain ZeroMQ stream of 1 MiB chunks, zero-copy", "bytes/s"),
    "lmdb": ("LMDB: 4 KiB puts, 100 per commit, fsynced", "pages/s"),
    "append": ("append + fdatasync: 4 KiB, 100 per sync", "pages/s"),
    "append-large": ("append + fdatasync of 2 × 1 GiB", "bytes/s"),
}
CLUSTER: Final = {
    "lookup-idle": ("lookup, one at a time: p50", "µs"),
    "lookup-1": ("lookups, one name per request, 32 outstanding", "names/s"),
    "lookup-10": ("lookups, ten names per request, 32 outstanding", "names/s"),
    "read-1": ("4 KiB reads, one page per request, 16 outstanding", "pages/s"),
    "read-1-stale": ("4 KiB reads, 100 pages, max-stale 1 s, 16 outstanding", "pages/s"),
    "read-1-many": ("4 KiB reads, one page per request, 128 outstanding", "pages/s"),
    "read-10": ("4 KiB reads, ten pages per request, 16 outstanding", "pages/s"),
    "read-10-many": ("4 KiB reads, ten pages per request, 128 outstanding", "pages/s"),
    "read-40": ("4 KiB reads, forty pages per request, 16 outstanding", "pages/s"),
    "read-40-many": ("4 KiB reads, forty pages per request, 128 outstanding", "pages/s"),
    "put-100": ("4 KiB writes, batches of 100, two fsynced copies", "pages/s"),
    "put-1": ("4 KiB single writes, 16 clients, two fsynced copies", "pages/s"),
    "open-p50": ("open-loop load at half capacity: p50", "µs"),
    "open-p99": ("open-loop load at half capacity: p99", "µs"),
    "up": ("1 GiB upload, two fsynced copies", "bytes/s"),
    "down": ("1 GiB download, digests checked", "bytes/s"),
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
_WHO: Final = {"alone": "protocol only, without the Client class"} | {
    key: who for key, (_, _, who) in CROWDS.items()
}
CALLERS: Final = {
    f"{key}-{call}": (f"4 KiB {what} by {who}", "pages/s")
    for call, what in (("read", "reads"), ("put", "writes"))
    for key, who in _WHO.items()
} | {"tasks-read-cpu": ("client CPU per 4 KiB read, 16 asyncio tasks", "µs")}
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
    "put-unleased": ("4 KiB single writes, 16 clients, no caching gateway", "pages/s"),
    "put-leased": ("4 KiB single writes, 16 clients, with a caching gateway", "pages/s"),
    "http-endpoint-large": ("dws web server: 256 MiB page, by version, -c4", "bytes/s"),
    "http-proxy-large": ("dws proxy gateway: 256 MiB page, -c4", "bytes/s"),
    "http-put": ("dws proxy gateway: 4 KiB uploads, -c16, two fsynced copies", "requests/s"),
}
HTTP_NGINX: Final = {"http-nginx-large": ("nginx, one worker: 256 MiB file, -c4", "bytes/s")}
_VISIT_KINDS: Final = {"first": "first visits", "mixed": "40% revalidate", "return": "all revalidate"}
_SITE_SERVERS: Final = {
    "browser": "dws proxy gateway",
    "released": "dws proxy gateway, released site",
    "nginx": "nginx, one worker",
}
BROWSERS: Final = {
    f"{server}-{kind}": (f"{server_title}: {kind_title}", "requests/s")
    for kind, kind_title in _VISIT_KINDS.items()
    for server, server_title in _SITE_SERVERS.items()
} | {
    "http-site": ("dws web server: 40% revalidate", "requests/s"),
    "http-proxy-256": ("dws proxy gateway: 40% revalidate, -c256", "requests/s"),
    "http-site-256": ("dws web server: 40% revalidate, -c256", "requests/s"),
    "http-nginx-256": ("nginx, one worker: 40% revalidate, -c256", "requests/s"),
    "http-proxy-idle": ("dws proxy gateway: 40% revalidate, -c1: p50", "µs"),
    "http-site-idle": ("dws web server: 40% revalidate, -c1: p50", "µs"),
    "http-nginx-idle": ("nginx, one worker: 40% revalidate, -c1: p50", "µs"),
    "http-workers-1": ("dws proxy gateway, one worker: 40% revalidate, -c64", "requests/s"),
    "http-workers-2": ("dws proxy gateway, two workers: 40% revalidate, -c64", "requests/s"),
    "ordinary-redirect": ("dws gateway: redirects for browsers", "requests/s"),
    "released-redirect": ("dws gateway, released site: redirects for browsers", "requests/s"),
}
BROWSERS_HTTPS: Final = {
    "https-proxy": ("dws proxy gateway with keys: 40% revalidate, HTTPS", "requests/s"),
    "https-nginx": ("nginx, one worker: 40% revalidate, HTTPS", "requests/s"),
}
PAGE_LOADS: Final = {
    "host-visit": ("dws host: first visit in Chromium", "ms"),
    "caddy-visit": ("Caddy: first visit in Chromium", "ms"),
    "host-revisit": ("dws host: second visit", "ms"),
    "caddy-revisit": ("Caddy: second visit, new files", "ms"),
    "caddy-revisit-old": ("Caddy: second visit, files that are a month old", "ms"),
    "host-bundled": ("dws host: second visit, a bundler's file names", "ms"),
    "caddy-bundled": ("Caddy: second visit, a bundler's file names", "ms"),
}
HTTP2: Final = {
    "host-h2": ("dws host: browser requests over HTTP/2", "requests/s"),
    "caddy-h2": ("Caddy, one thread: browser requests over HTTP/2", "requests/s"),
}
LARGE_FILES: Final = {
    f"{server}-{direction}": (f"{title}: CPU time for a 512 MiB {direction}load by s5cmd", "s")
    for direction in ("up", "down")
    for server, title in (("host", "dws host"), ("minio", "MinIO"))
}
PHOTOS: Final = {
    f"{server}-photos-{direction}": (f"{title}: CPU time to {direction}load 250 photos by s5cmd", "s")
    for direction in ("up", "down")
    for server, title in (("host", "dws host"), ("minio", "MinIO"))
}
_HOST_SIDES: Final = {"host": "dws host", "peers": "Caddy + MinIO"}
IDLE_MEMORY: Final = {f"{side}-idle": (f"{title}: idle memory", "MiB") for side, title in _HOST_SIDES.items()}
_SLOW_CROWDS: Final = {
    "phones": "100 phones upload",
    "thin": "10 uploads on one line",
    "gallery": "300 view photos",
    "film": "300 watch a film",
    "many": "2,000 view photos",
}
_CROWD_FIGURES: Final = {
    "failed": ("failures", "people"),
    "wait": ("longest wait", "s"),
    "memory": ("peak memory", "MiB"),
}
SLOW_CROWD_ROWS: Final = {
    crowd: {
        f"{side}-{crowd}-{figure}": (f"{servers}: {who}: {title}", unit)
        for figure, (title, unit) in _CROWD_FIGURES.items()
        for side, servers in _HOST_SIDES.items()
    }
    for crowd, who in _SLOW_CROWDS.items()
}
SLOW_CROWDS: Final = {key: row for rows in SLOW_CROWD_ROWS.values() for key, row in rows.items()}
_S3_JOBS: Final = {
    f"{kind}-{direction}": f"{direction}loads of {files}"
    for kind, files in (("small", "small files"), ("photos", "photos"), ("large", "large files"))
    for direction in ("up", "down")
} | {"list": "listings", "copy": "copies", "remove": "removals"}
BUSY_HOST: Final = {
    f"{side}-p99-{job}": (f"{servers}: p99 during {title}", "ms")
    for job, title in _S3_JOBS.items()
    for side, servers in _HOST_SIDES.items()
}
_DISK_DELAYS_MS: Final = (1, 5)
_COLD_JOBS: Final = {
    "page": "a page with 40 images",
    "thumbs-up": "upload of 2,000 thumbnails",
    "thumbs-down": "600 thumbnails over S3",
    "photos-up": "upload of 200 photos",
    "photos-down": "200 photos over S3",
    "large-up": "upload of 400 MiB",
    "large-down": "150 ranges of 16 KiB",
}
COLD_JOB_ROWS: Final = {
    delay: {
        f"{side}-{delay}ms-{job}{suffix}": (f"{servers}, {delay} ms: {title}{figure}", unit)
        for job, title in _COLD_JOBS.items()
        for suffix, figure, unit in (("", "", "ms"), ("-mb", ": read", "MB"))
        for side, servers in _HOST_SIDES.items()
    }
    for delay in _DISK_DELAYS_MS
}
_COLD_PHASES: Final = {"alone": "alone", "backup": "during a backup", "scrub": "during a scrub"}
COLD_VISITOR_ROWS: Final = {
    delay: {
        f"host-{delay}ms-{phase}-{figure}": (f"dws host, {delay} ms: visitors {when}: {title}", unit)
        for phase, when in _COLD_PHASES.items()
        for figure, title, unit in (("p99", "p99", "ms"), ("mb", "read", "MB"))
    }
    | {f"host-{delay}ms-backup-time": (f"dws host, {delay} ms: backup beside visitors", "s")}
    for delay in _DISK_DELAYS_MS
}
_COLD_ROWS: Final = {delay: COLD_JOB_ROWS[delay] | COLD_VISITOR_ROWS[delay] for delay in _DISK_DELAYS_MS}
COLD_DISK: Final = {key: row for rows in _COLD_ROWS.values() for key, row in rows.items()}
LONG_TAIL: Final = {
    "host-tail": ("dws host: 20,000 images of 32 KiB", "requests/s"),
    "tail": ("dws proxy gateway: 20,000 images of 32 KiB", "requests/s"),
    "nginx-tail": ("nginx proxying to nginx: 20,000 images of 32 KiB", "requests/s"),
}
FIRST_READS: Final = {
    "first-read": ("dws web server: 20,000 images of 4 KiB, each once", "requests/s"),
    "nginx-first-read": ("nginx, one worker: 20,000 images of 4 KiB, each once", "requests/s"),
}
S3_LONG_TAIL: Final = {
    "s3-tail": ("dws S3: GET 20,000 objects of 32 KiB", "requests/s"),
    "weed-s3-tail": ("weed s3: GET 20,000 objects of 32 KiB", "requests/s"),
}
TENANTS: Final = {
    "tenants-one": ("dws proxy gateway: 4,000 pages of one site", "requests/s"),
    "tenants-many": ("dws proxy gateway: 4,000 pages of 1,000 sites", "requests/s"),
}
_TLS_ROWS: Final = {
    "restart": ("restart until the first page", "ms"),
    "new": ("first start until the first page", "ms"),
    "rate": ("TLS connections per second of its CPU time", "requests/s"),
}
CERTIFICATES: Final = {
    f"tls-{kind}-{size}": (f"dws gateway, {count}: {title}", unit)
    for kind, (title, unit) in _TLS_ROWS.items()
    for size, count in (("one", "1 certificate"), ("many", "1,000 certificates"))
}
_WRITES: Final = {
    "upload": "put 100,000 new pages in batches",
    "replace": "replace them in batches",
    "rm": "remove them in batches",
    "put-one": "replace pages one by one, 16 callers",
    "rm-one": "remove pages one by one, 16 callers",
}
HISTORY: Final = {
    f"{side}-{kind}": (f"{bucket}: {title}", "pages/s")
    for kind, title in _WRITES.items()
    for side, bucket in (("plain", "without history"), ("history", "with history"))
} | {"history-undo": ("with history: undo the removal of 100,000 pages", "pages/s")}
VERSIONS: Final = {
    f"versions-{kind}-{size}": (f"{title} a page with {count}", "µs")
    for kind, title in (("read", "read"), ("list", "list the folder of"))
    for size, count in (("one", "1 version"), ("many", "100,000 versions"))
}
_BULK_CHANGES: Final = {"rm": "removal", "undo": "undo", "mv": "move"}
BULK: Final = {
    f"{side}-{command}{suffix}": (f"{release}: {change} of 100,000 files: {title}", unit)
    for command, change in _BULK_CHANGES.items()
    for suffix, title, unit in (("", "time", "s"), ("-memory", "peak memory", "MB"))
    for side, release in (("bulk", "dws"), ("baseline", "baseline"))
}
BULK_BASELINE: Final = {key: row for key, row in BULK.items() if key.startswith("baseline")}
#: The rows for each kind of file names.
MANY_FILES_ROWS: Final = {
    kind: {
        f"{kind}-{row}": (f"{kind} names: {title}", unit)
        for row, title, unit in (
            ("wanted", "files to store", "files"),
            ("stored", "files stored in 512 MiB", "files"),
            ("first", "upload of the first 100,000", "files/s"),
            ("last", "upload of the last 100,000", "files/s"),
            ("memory-tenth", "private memory after a tenth", "MiB"),
            ("memory-end", "private memory at the end", "MiB"),
            ("memory-added", "growth of private memory", "MiB"),
            ("start-empty", "restart after SIGKILL, empty", "s"),
            ("start-full", "restart after SIGKILL, full", "s"),
        )
    }
    for kind in ("ordered", "random")
}
MANY_FILES: Final = {key: row for rows in MANY_FILES_ROWS.values() for key, row in rows.items()}
_CATALOG_TASKS: Final = {
    "stat-1": "single lookups",
    "stat-100": "lookups of 100 names",
    "list": "listings of 1,000 files",
    "folders": "listings of folders",
    "put-1": "single writes",
    "put-100": "writes of 100 files",
}
CATALOG_SPEED: Final = {
    f"{side}-{task}": (f"{release} with 100,000 files: {title}", "names/s")
    for task, title in _CATALOG_TASKS.items()
    for side, release in (("catalog", "dws"), ("baseline", "baseline"))
}
_STARTUP_TASKS: Final = {"host": "a new host's start", "ls": "dws ls", "ls-https": "dws ls over HTTPS"}
STARTUP: Final = {
    f"{side}-{task}": (f"{release}: CPU time of {title}", "s")
    for task, title in _STARTUP_TASKS.items()
    for side, release in (("startup", "dws"), ("baseline", "baseline"))
}
_REQUEST_TASKS: Final = {"pages": "cached pages of 4 kB", "objects": "signed S3 reads of 4 kB"}
REQUEST_SPEED: Final = {
    f"{side}-{task}": (f"{release}: {title}", "requests/s")
    for task, title in _REQUEST_TASKS.items()
    for side, release in (("cached", "dws"), ("baseline", "baseline"))
}
_PROXY_JOBS: Final = {"gets": "4,000 GETs", "posts": "4,000 POSTs", "down": "200 MB down", "up": "200 MB up"}
PROXIES: Final = {
    "proxy-memory": ("dws host: memory added by ten proxies", "MiB"),
    **{
        f"{side}-proxy-{job}": (f"{name}: CPU time for {title}", "s")
        for job, title in _PROXY_JOBS.items()
        for side, name in (("host", "dws proxy"), ("caddy", "Caddy"))
    },
    "proxy-failed-get": ("dws proxy: failed GETs while an upstream restarts", "requests"),
    "proxy-failed-post": ("dws proxy: failed POSTs while an upstream restarts", "requests"),
    "proxy-site-alone": ("dws host: a static site alone", "requests/s"),
    "proxy-site-beside": ("dws host: a static site beside a proxied download", "requests/s"),
}
#: Each task's title, the program to compare with, and the highest acceptable ratio of their times.
_LAPTOP_TASKS: Final = {
    "ls": ("listing of 100 files", "aws", 2.0),
    "large-up": ("upload of 200 MiB", "mc", 1.5),
    "large-down": ("download of 200 MiB", "mc", 1.5),
    "small-up": ("upload of 2,000 small files", "mc", 1.5),
    "small-down": ("download of 2,000 small files", "mc", 1.5),
}
LAPTOP: Final = {
    f"{side}-{task}": (f"{program} at 50 ms: {title}", "s")
    for task, (title, peer, _) in _LAPTOP_TASKS.items()
    for side, program in (("laptop", "dws"), (peer, peer))
}
IMPORT: Final = {
    "import-time": ("dws import of 20,000 small objects and 1 GiB: time", "s"),
    "import-memory": ("dws import: peak memory", "MB"),
    "import-again-time": ("dws import without changes: time", "s"),
    "import-again-sent": ("dws import without changes: downloaded, with listings", "MB"),
    "mirror-time": ("mc mirror of 20,000 small objects and 1 GiB: time", "s"),
    "mirror-memory": ("mc mirror: peak memory", "MB"),
}
BACKUP_PAGES: Final = {
    "backup-requests": ("first backup of 100,000 pages: requests", "requests"),
    "backup-first": ("first backup of 100,000 pages: uploaded", "MB"),
    "backup-first-time": ("first backup of 100,000 pages: time", "s"),
    "backup-next": ("backup after 1% changed: uploaded", "MB"),
    "backup-next-time": ("backup after 1% changed: time", "s"),
    "restore-folder": ("restore of one folder in 100: downloaded", "MB"),
    "restore-all-time": ("restore of 100,000 pages: time", "s"),
    "directory-first-time": ("first encrypted backup to a directory: time", "s"),
    "directory-next-time": ("encrypted backup to a directory after 1% changed: time", "s"),
    "plain-first-time": ("first plain backup: time", "s"),
    "plain-next-time": ("plain backup after 1% changed: time", "s"),
}
BACKUP_BASELINE: Final = {
    f"baseline-{key}": (f"baseline: {BACKUP_PAGES[key][0]}", "s")
    for key in ("backup-first-time", "plain-first-time", "restore-all-time")
}
IMPORT_BASELINE: Final = {"baseline-import-time": (f"baseline: {IMPORT['import-time'][0]}", "s")}
BACKUP_MIXED: Final = {
    f"{side}-mixed{suffix}": (f"{program} backup of 1 GiB of mixed files: {title}", unit)
    for suffix, title, unit in (("", "time", "s"), ("-size", "uploaded", "MB"))
    for side, program in (("backup", "dws"), ("restic", "restic"))
}
BACKUP_MEMORY: Final = {
    f"{command}-{size}": (f"{command} of a {title} file: peak memory", "MB")
    for command in ("backup", "restore")
    for size, title in (("small", "1 MiB"), ("medium", "256 MiB"), ("large", "2 GiB"))
}
_RESTORED: Final = {"400k": "2,000 files of 400 kB", "3m": "266 files of 3 MB"}
DISTANT_RESTORE: Final = {
    f"{side}-{size}{suffix}": (f"{program} restore of {files} at 50 ms: {title}", unit)
    for size, files in _RESTORED.items()
    for suffix, title, unit in (("", "time", "s"), ("-memory", "peak memory", "MB"))
    for side, program in (("restore", "dws"), ("restic", "restic"))
}
_BACKUPS: Final = {**BACKUP_PAGES, **BACKUP_MIXED, **BACKUP_MEMORY, **DISTANT_RESTORE}
APPS_DWS: Final = {
    "app": ("dws: hello-world WSGI app through a proxy gateway, wrk -t1 -c32", "requests/s"),
    "app-p99": ("dws: hello-world app at half its maximum rate: p99", "µs"),
}
APPS_PEER: Final = {
    "app-peer": ("hello-world app under Granian behind nginx", "requests/s"),
    "app-peer-p99": ("Granian behind nginx at half its maximum rate: p99", "µs"),
}
_OBJECTS: Final = {"put": ("PUT 4 KiB objects, -c16", "requests/s")}
S3_DWS: Final = {f"s3-{key}": (f"dws S3: {title}", unit) for key, (title, unit) in _OBJECTS.items()} | {
    "s3-list": ("dws S3: CPU to list 1,000 of 100,000 objects", "ms"),
    "s3-list-folders": ("dws S3: CPU to list 1,000 folders", "ms"),
}
S3_WEED: Final = {f"weed-s3-{key}": (f"weed s3: {title}", unit) for key, (title, unit) in _OBJECTS.items()}
_UP: Final = "1 GiB upload, 10 parts of 8 MiB at a time"
_DOWN: Final = "1 GiB download, 10 ranges of 8 MiB at a time"
S3_LARGE: Final = {
    "s3-up": (f"dws S3: {_UP}", "bytes/s"),
    "s3-parts": ("dws S3: time for the parts of 1 GiB", "s"),
    "s3-completion": ("dws S3: time to complete the upload of 1 GiB", "s"),
    "s3-down": (f"dws S3: {_DOWN}", "bytes/s"),
    "s3-written": ("dws S3: written per copy of a multipart object", "times its size"),
}
S3_LARGE_PLAIN: Final = {"s3-plain-down": ("dws S3 without keys: 1 GiB download in ranges", "bytes/s")}
S3_LARGE_WEED: Final = {
    "weed-s3-up": (f"weed s3: {_UP}", "bytes/s"),
    "weed-s3-down": (f"weed s3: {_DOWN}", "bytes/s"),
}
_S3_ROLES: Final = {"s3": "S3 gateway", "webserver": "web server", "balancer": "balancer"}
S3_HUGE: Final = {
    "s3-huge-up": ("dws S3: 10 GiB upload in parts", "bytes/s"),
    "s3-huge-down": ("dws S3: 10 GiB download in ranges, SHA-256 checked", "bytes/s"),
} | {
    f"s3-{size}-{role}": (f"{process}: peak private memory, {title} object", "MB")
    for role, process in _S3_ROLES.items()
    for size, title in (("usual", "1 GiB"), ("huge", "10 GiB"))
}
_S3_TRANSFERS: Final = {**S3_LARGE, **S3_LARGE_PLAIN, **S3_LARGE_WEED}
_THREE_HOST_ROWS: Final = {
    "small-up": ("upload of 2,000 objects of 4 KiB", "objects/s"),
    "small-down": ("download of 2,000 objects of 4 KiB", "objects/s"),
    "large-up": ("upload of 512 MiB", "bytes/s"),
    "large-down": ("download of 512 MiB", "bytes/s"),
    "small-disk": ("disk space for 4 KiB objects", "times the size"),
    "large-disk": ("disk space for 512 MiB", "times the size"),
    "idle-memory": ("idle memory of the largest host", "MiB"),
    "peak-memory": ("peak memory of the largest host", "MiB"),
    "read-wait": ("host lost, longest read", "s"),
    "write-wait": ("host lost, longest write", "s"),
    "read-failed": ("host lost, failed reads of 100", "requests"),
    "write-failed": ("host lost, failed writes of 100", "requests"),
}
THREE_HOSTS: Final = {
    f"{side}-{row}": (f"{cluster}: {title}", unit)
    for row, (title, unit) in _THREE_HOST_ROWS.items()
    for side, cluster in (("dws3", "3 dws hosts"), ("minio3", "3 MinIO nodes"))
}
_IDLE_HOST_ROWS: Final = {
    "idle-cpu": ("CPU time of the average host", "%"),
    "idle-writes": ("most writes of a host in a day", "GB"),
    "idle-failover": ("leader's host lost, longest request", "s"),
}
IDLE_HOSTS: Final = {
    f"{side}-{row}": (f"{release}, 3 idle hosts: {title}", unit)
    for row, (title, unit) in _IDLE_HOST_ROWS.items()
    for side, release in (("hosts", "dws"), ("baseline", "baseline"))
}
GROWTH: Final = {
    "grow-lookup-few": ("lookup at 1,000 pages: balancer CPU per name", "µs"),
    "grow-lookup-many": ("lookup at 1,000,000 pages: balancer CPU per name", "µs"),
    "grow-memory": ("balancer memory per page, at 1,000,000 pages", "bytes"),
    "grow-sync": ("page copies synchronised after a restart", "copies/s"),
    "grow-put-fresh": ("puts into an empty cluster", "pages/s"),
    "grow-put-old": ("puts after overwriting everything ten times", "pages/s"),
    "grow-space-5": ("bytes on disk after overwriting five times", "MB"),
    "grow-space-10": ("bytes on disk after overwriting ten times", "MB"),
    "grow-cpu-one-2": ("CPU per page read, 1 per request, 8 outstanding per server, 2 servers", "µs"),
    "grow-cpu-one-8": ("CPU per page read, 1 per request, 8 outstanding per server, 8 servers", "µs"),
    "grow-cpu-2": ("CPU per page read, 10 per request, 16 outstanding, 2 servers", "µs"),
    "grow-cpu-8": ("CPU per page read, 10 per request, 16 outstanding, 8 servers", "µs"),
}
ROUNDS: Final = {
    **BARE, **CLUSTER, **CALLERS, **WEED, **HTTP_DWS, **HTTP_NGINX, **APPS_DWS, **APPS_PEER, **BROWSERS,
    **BROWSERS_HTTPS, **LONG_TAIL, **FIRST_READS, **S3_LONG_TAIL, **TENANTS, **CERTIFICATES,
    **PAGE_LOADS, **HTTP2, **LARGE_FILES,
}  # fmt: skip
ALL: Final = {
    **ROUNDS, **KEYED, **S3_DWS, **S3_WEED, **_S3_TRANSFERS, **S3_HUGE, **HISTORY, **VERSIONS, **_BACKUPS,
    **PHOTOS, **IDLE_MEMORY, **SLOW_CROWDS, **BUSY_HOST, **BULK, **LAPTOP, **IMPORT, **THREE_HOSTS,
    **MANY_FILES, **CATALOG_SPEED, **STARTUP, **BACKUP_BASELINE, **IMPORT_BASELINE, **PROXIES, **COLD_DISK,
    **REQUEST_SPEED, **IDLE_HOSTS,
    **GROWTH,
}  # fmt: skip
_BACKUP_SPEED_GOALS: Final = (
    *(
        Goal(f"{key}-next-time", f"{key}-first-time", 0.35, f"{title}: 1% changed vs the first", at_most=True)
        for key, title in (
            ("backup", "backup time to S3"),
            ("directory", "encrypted backup time to a directory"),
            ("plain", "plain backup time"),
        )
    ),
    *(
        Goal(key, f"baseline-{key}", 1.1, f"{ALL[key][0]} vs the baseline", at_most=True)
        for key in (it.removeprefix("baseline-") for it in BACKUP_BASELINE | IMPORT_BASELINE)
    ),
)
#: Keys of earlier releases, which --only still accepts, and the rows that replaced them.
ALIASES: Final = {
    "http-proxy": "browser-first",
    "http-proxy-new": "browser-first",
    "http-nginx": "nginx-first",
    "http-nginx-new": "nginx-first",
    "http-endpoint": "http-site",
    "http-gateway": "ordinary-redirect",
    "http-disk": "first-read",
    "http-disk-first": "first-read",
    "http-nginx-disk": "nginx-first-read",
    "ordinary-page": "browser-first",
    "ordinary-part": "browser-first",
    "released-page": "released-first",
    "released-part": "released-first",
    "s3-get": "s3-tail",
    "weed-s3-get": "weed-s3-tail",
}

_ONE_HOST_GOALS: Final = (
    Goal("host-visit", "caddy-visit", 1.1, "first visit: time vs Caddy", at_most=True),
    Goal("host-revisit", "caddy-revisit", 1.5, "second visit, new files: time vs Caddy", at_most=True),
    Goal("host-revisit", "caddy-revisit-old", 1.5, "the same with old files", at_most=True, aim=True),
    Goal("host-bundled", "caddy-bundled", 1.5, "second visit, bundled site: time vs Caddy", at_most=True),
    Goal("host-h2", "caddy-h2", 0.8, "HTTP/2 requests per second vs Caddy with one thread"),
    Goal("host-down", "minio-down", 2.5, "512 MiB download: server CPU time vs MinIO", at_most=True),
    Goal("host-up", "minio-up", 1.6, "512 MiB upload: server CPU time vs MinIO", at_most=True),
    Goal("host-tail", "nginx-tail", 0.35, "the long tail: one host vs nginx proxying to nginx"),
)
_CROWD_GOALS: Final = tuple(
    Goal(
        f"host-{crowd}-{figure}", peer, wanted, f"{who}: {title}", at_most=True, aim=crowd == "many",
        harmless=harmless,
    )
    for crowd, who in _SLOW_CROWDS.items()
    for figure, peer, wanted, harmless, title in (
        ("memory", "", 512, 0, "peak MiB, without a failure"),
        ("wait", f"peers-{crowd}-wait", 2, 2, "longest wait vs Caddy + MinIO, if over 2 s"),
    )
)  # fmt: skip
_BUSY_HOST_GOALS: Final = tuple(
    Goal(
        f"host-p99-{job}", f"peers-p99-{job}", 2, f"visitors' p99 during {title} vs Caddy, if over 25 ms",
        at_most=True, harmless=25,
    )
    for job, title in _S3_JOBS.items()
)  # fmt: skip
_COLD_JOB_GOALS: Final = tuple(
    Goal(
        f"host-{delay}ms-{job}{suffix}", f"peers-{delay}ms-{job}{suffix}", wanted,
        f"{delay} ms disk, {title}: {figure}", at_most=True, harmless=harmless,
    )
    for delay in _DISK_DELAYS_MS
    for job, title in _COLD_JOBS.items()
    for suffix, wanted, harmless, figure in (
        ("", 1.5, 0, "time vs Caddy + MinIO"),
        ("-mb", 2, 20, "bytes read vs Caddy + MinIO, if over 20 MB"),
    )
    # An upload may read nothing at all, and then has no ratio.
    if not (suffix and job.endswith("-up"))
)  # fmt: skip
_COLD_VISITOR_GOALS: Final = tuple(
    Goal(
        f"host-{delay}ms-{phase}-p99", f"host-{delay}ms-alone-p99", 2,
        f"{delay} ms disk: visitors' p99 {_COLD_PHASES[phase]} vs alone", at_most=True,
    )
    for delay in _DISK_DELAYS_MS
    for phase in ("backup", "scrub")
)  # fmt: skip
_MANY_FILES_GOALS: Final = tuple(
    goal
    for kind, rate_share in (("ordered", 1 / 3), ("random", None))
    for goal in (
        Goal(f"{kind}-stored", f"{kind}-wanted", 1, f"{kind} names: share stored, without a kill"),
        Goal(f"{kind}-memory-added", "", 50, f"{kind} names: MiB added after the first tenth", at_most=True),
        Goal(f"{kind}-start-full", f"{kind}-start-empty", 3, f"{kind} names: restart vs empty", at_most=True),
        Goal(f"{kind}-last", f"{kind}-first", rate_share, f"{kind} names: last vs first upload rate"),
    )
)
_CATALOG_GOALS: Final = tuple(
    Goal(f"catalog-{task}", f"baseline-{task}", 0.8, f"{title} vs the baseline")
    for task, title in _CATALOG_TASKS.items()
)
_STARTUP_GOALS: Final = tuple(
    Goal(f"startup-{task}", f"baseline-{task}", 1.1, f"{title}: CPU time vs the baseline", at_most=True)
    for task, title in _STARTUP_TASKS.items()
)
_REQUEST_SPEED_GOALS: Final = tuple(
    Goal(f"cached-{task}", f"baseline-{task}", 0.97, f"{title} vs the baseline")
    for task, title in _REQUEST_TASKS.items()
)
_PROXY_GOALS: Final = (
    Goal("proxy-memory", "", 40, "MiB added by ten proxies", at_most=True),
    *(
        Goal(f"host-proxy-{job}", f"caddy-proxy-{job}", 1.5, f"proxy, {title}: CPU vs Caddy", at_most=True)
        for job, title in _PROXY_JOBS.items()
    ),
    Goal("proxy-failed-get", "", 0, "failed GETs while an upstream restarts", at_most=True),
    # A POST is never repeated, so each of the 32 connections may lose the one that it had in flight.
    Goal("proxy-failed-post", "", 32, "failed POSTs while an upstream restarts", at_most=True),
    Goal("proxy-site-beside", "proxy-site-alone", 0.8, "a site beside a proxied 1 Gbit/s vs alone", aim=True),
)
_BULK_GOALS: Final = tuple(
    Goal(
        f"bulk-{command}{suffix}", f"baseline-{command}{suffix}", wanted,
        f"{change} of 100,000 files: {title} vs the baseline", at_most=True,
    )
    for command, change in _BULK_CHANGES.items()
    for suffix, title, wanted in (("", "time", 1), ("-memory", "peak memory", None))
)  # fmt: skip
_LAPTOP_GOALS: Final = tuple(
    Goal(f"laptop-{task}", f"{peer}-{task}", wanted, f"{title} at 50 ms: time vs {peer}", at_most=True)
    for task, (title, peer, wanted) in _LAPTOP_TASKS.items()
)
_SITE_GOALS: Final = tuple(
    Goal(f"{server}-{kind}", f"nginx-{kind}", 0.7, f"browsers, {title}: {site} vs nginx")
    for server, site in (("browser", "ordinary pages"), ("released", "a released site"))
    for kind, title in _VISIT_KINDS.items()
)
_HTTPS_GOAL: Final = Goal("https-proxy", "https-nginx", 0.7, "browsers, 40% revalidate: HTTPS vs nginx")
_TAIL_GOALS: Final = (
    Goal("tail", "nginx-tail", 0.35, "the long tail: a proxy gateway vs nginx proxying to nginx"),
    Goal("first-read", "nginx-first-read", 0.35, "first reads: a web server vs nginx"),
    Goal("s3-tail", "weed-s3-tail", 1.2, "the long tail over S3 vs weed s3"),
)
_RELEASE_GOALS: Final = (
    Goal("released-first", "browser-first", 0.95, "browsers, first visits: released vs ordinary site"),
    Goal("released-redirect", "ordinary-redirect", 0.95, "redirects: released vs ordinary site"),
)
_VISITS: Final = (
    *_SITE_GOALS,
    _HTTPS_GOAL,
    Goal("http-proxy-256", "http-nginx-256", 0.8, "browsers: a proxy gateway vs nginx, 256 connections"),
    Goal(
        "http-proxy-idle",
        "http-nginx-idle",
        1.5,
        "p50 of a proxy gateway vs nginx, one connection",
        at_most=True,
    ),
    Goal("http-site", "nginx-mixed", 0.8, "browsers: a web server vs nginx"),
    Goal("http-site-256", "http-nginx-256", 0.8, "browsers: a web server vs nginx, 256 connections"),
    Goal(
        "http-site-idle", "http-nginx-idle", 1.5, "p50 of a web server vs nginx, one connection", at_most=True
    ),
    Goal("http-endpoint-large", "http-nginx-large", 0.8, "256 MiB over HTTP vs nginx, bytes per second"),
    Goal("ordinary-redirect", "weed-lookup", 1.5, "HTTP redirects vs SeaweedFS lookups"),
    Goal("http-workers-2", "http-workers-1", 1.5, "two gateway workers vs one"),
    Goal("put-leased", "put-unleased", 0.9, "puts with vs without a caching gateway"),
)
_CALLS: Final = (
    Goal("tasks-read", "weed-read", 1.3, "4 KiB reads by 16 asyncio tasks vs weed benchmark"),
    Goal("tasks-many-read", "weed-read-many", 4, "4 KiB reads by 128 tasks vs weed benchmark -c 128"),
    Goal("tasks-put", "weed-write", 1.8, "4 KiB writes by 16 tasks (fsynced) vs weed (not fsynced)"),
    Goal("tasks-many-put", "weed-write-many", 4, "4 KiB writes by 128 tasks vs weed benchmark -c 128"),
    Goal("threads-read", "apart-read", 1.5, "reads by 16 threads: shared client vs one client each"),
    Goal("threads-put", "apart-put", 1.5, "writes by 16 threads: shared client vs one client each"),
    Goal("http-put", "weed-write", 1.5, "4 KiB HTTP uploads (fsynced) vs weed (not fsynced)"),
    # Aims: a client that costs nothing has a ratio of 1, and misses it every other time.
    Goal("thread-read", "alone-read", 1, "reads by one thread vs the protocol without Client", aim=True),
    Goal("thread-put", "alone-put", 1, "writes by one thread vs the protocol without Client", aim=True),
    Goal("task-read", "alone-read", 1, "reads by one task vs the protocol without Client", aim=True),
    Goal("task-put", "alone-put", 1, "writes by one task vs the protocol without Client", aim=True),
)
GOALS: Final = (
    *_ONE_HOST_GOALS,
    Goal("host-photos-down", "minio-photos-down", 2, "250 photos down: server CPU vs MinIO", at_most=True),
    Goal("host-photos-up", "minio-photos-up", 1.3, "250 photos up: server CPU vs MinIO", at_most=True),
    Goal("host-idle", "peers-idle", None, "idle memory vs Caddy + MinIO"),
    *_CROWD_GOALS,
    *_BUSY_HOST_GOALS,
    *_COLD_JOB_GOALS,
    *_COLD_VISITOR_GOALS,
    *_BULK_GOALS,
    *_MANY_FILES_GOALS,
    *_CATALOG_GOALS,
    *_STARTUP_GOALS,
    Goal("hosts-idle-cpu", "baseline-idle-cpu", 0.6, "idle host: CPU time vs the baseline", at_most=True),
    Goal("hosts-idle-writes", "", 1.5, "GB that an idle host writes in a day", at_most=True),
    *_REQUEST_SPEED_GOALS,
    *_PROXY_GOALS,
    *_LAPTOP_GOALS,
    Goal("import-time", "mirror-time", 1, "import from MinIO: time vs mc mirror", at_most=True),
    Goal("lookup-1", "weed-lookup", 1.5, "lookups, one name per request, vs SeaweedFS"),
    Goal("lookup-10", "weed-lookup", 10, "names looked up, ten per request, vs SeaweedFS"),
    Goal("read-1", "weed-read", 1.5, "4 KiB reads, one page per request, vs weed benchmark"),
    Goal("read-10", "weed-read", 5, "4 KiB reads, ten pages per request, vs weed benchmark"),
    Goal("read-40", "weed-read", 8, "4 KiB reads, forty pages per request, vs weed benchmark"),
    Goal("read-1-many", "weed-read-many", 1.5, "reads, one page per request, vs weed, 128 outstanding"),
    Goal("read-10-many", "weed-read-many", 5, "reads, ten pages per request, vs weed, 128 outstanding"),
    Goal("read-40-many", "weed-read-many", 8, "reads, forty pages per request, vs weed, 128 outstanding"),
    Goal("put-100", "weed-write", 6, "4 KiB writes in batches of 100 (fsynced) vs weed (not fsynced)"),
    Goal("put-1", "weed-write", 1, "4 KiB single writes (fsynced) vs weed (not fsynced)"),
    *_CALLS,
    Goal("down", "chunks", 0.6, "1 GiB download vs a plain ZeroMQ stream"),
    Goal("up", "append-large", 0.6, "1 GiB upload vs append + fdatasync of 2 GiB"),
    Goal("lookup-idle", "echo-idle", 1.5, "p50 of a single lookup vs a ZeroMQ echo", at_most=True),
    Goal("open-p99", "open-p50", 10, "p99 vs p50, open-loop load at half capacity", at_most=True, aim=True),
    Goal("lookup-1", "echo", None, "lookups, one name per request, vs a ZeroMQ echo"),
    Goal("read-1", "echo", None, "4 KiB reads, one page per request, vs a ZeroMQ echo"),
    Goal("put-100", "lmdb", None, "4 KiB writes in batches of 100 vs LMDB commits of one copy"),
    *_VISITS,
    *_TAIL_GOALS,
    Goal("http-proxy-large", "http-nginx-large", 0.5, "256 MiB from a proxy gateway vs nginx"),
    Goal("app", "app-peer", 0.5, "a hello-world app vs Granian behind nginx"),
    Goal("app-p99", "app-peer-p99", 2, "app p99 vs Granian, each at half capacity", at_most=True),
    Goal("keys-lookup-1", "lookup-1", 0.6, "lookups with vs without encryption"),
    Goal("keys-read-10", "read-10", 0.6, "4 KiB reads, ten pages per request, with vs without encryption"),
    Goal("keys-down", "down", 0.4, "1 GiB download with vs without encryption", aim=True),
    Goal("keys-chunks", "chunks", None, "plain ZeroMQ stream, encrypted vs unencrypted"),
    Goal("keys-down", "keys-chunks", None, "1 GiB download with keys vs an encrypted ZeroMQ stream"),
    *_RELEASE_GOALS,
    Goal("tenants-many", "tenants-one", 0.9, "1,000 buckets, domains and keys vs one site"),
    Goal("tls-restart-many", "tls-restart-one", 1.2, "restart with 1,000 certificates vs one", at_most=True),
    Goal("tls-new-many", "tls-new-one", 1.2, "first start with 1,000 certificates vs one", at_most=True),
    Goal("tls-rate-many", "tls-rate-one", 0.8, "TLS handshakes with 1,000 certificates vs one"),
    *(Goal(f"history-{it}", f"plain-{it}", 0.85, f"{text}: history vs none") for it, text in _WRITES.items()),
    Goal("history-undo", "history-upload", 1, "undo of 100,000 removed pages vs their upload"),
    Goal("versions-read-many", "versions-read-one", 1.1, "read, 100,000 versions vs one", at_most=True),
    Goal("versions-list-many", "versions-list-one", 1.1, "listing, 100,000 versions vs one", at_most=True),
    Goal("s3-put", "weed-s3-put", 1.2, "S3 PUT of 4 KiB objects (fsynced) vs weed s3 (not fsynced)"),
    Goal("s3-up", "weed-s3-up", 0.9, "1 GiB multipart upload (keys, fsynced) vs weed s3 (not fsynced)"),
    Goal("s3-completion", "s3-parts", 0.25, "time to complete an upload vs its parts", at_most=True),
    Goal("s3-written", "", 1.15, "bytes written per copy of a multipart object vs its size", at_most=True),
    Goal("s3-plain-down", "weed-s3-down", 0.8, "1 GiB ranged download without keys vs weed s3"),
    Goal("s3-down", "weed-s3-down", None, "1 GiB ranged download with keys vs weed s3"),
    *(
        Goal(f"s3-huge-{role}", f"s3-usual-{role}", 1.5, f"{name} memory, 10 GiB vs 1 GiB", at_most=True)
        for role, name in _S3_ROLES.items()
    ),
    Goal("s3-list", "", 50, "total CPU to list 1,000 objects, in ms", at_most=True),
    Goal("s3-list-folders", "", 50, "total CPU to list 1,000 folders, in ms", at_most=True),
    Goal("backup-requests", "", 1000, "requests for a first backup of 100,000 pages", at_most=True),
    Goal("backup-next", "backup-first", 0.05, "upload after 1% changed vs the first backup", at_most=True),
    *_BACKUP_SPEED_GOALS,
    Goal("restore-folder", "backup-first", None, "download for one folder in 100 vs the whole backup"),
    Goal("backup-mixed", "restic-mixed", 1.5, "backup of mixed files: time vs restic", at_most=True),
    Goal("restore-400k", "restic-400k", 2, "distant restore of 400 kB files: time vs restic", at_most=True),
    Goal("restore-3m", "restic-3m", None, "distant restore of 3 MB files: time vs restic", at_most=True),
    Goal("backup-large", "backup-medium", 1.25, "backup memory, 2 GiB vs 256 MiB", at_most=True),
    Goal("restore-large", "restore-medium", 1.25, "restore memory, 2 GiB vs 256 MiB", at_most=True),
    Goal("grow-lookup-many", "grow-lookup-few", 1.5, "lookup CPU at 1,000,000 vs 1,000 pages", at_most=True),
    Goal("grow-memory", "", 400, "balancer memory per page, in bytes", at_most=True),
    Goal("grow-sync", "", 200_000, "page copies synchronised per second"),
    Goal("grow-put-old", "grow-put-fresh", 0.8, "puts after ten overwrites vs into an empty cluster"),
    Goal("grow-space-10", "grow-space-5", 1.2, "disk space after ten vs five overwrites", at_most=True),
    Goal("grow-cpu-one-8", "grow-cpu-one-2", 1.2, "CPU per page read, 8 vs 2 servers", at_most=True),
    Goal("grow-cpu-8", "grow-cpu-2", 1.2, "CPU per page at equal load, 8 vs 2 servers", at_most=True),
)  # fmt: skip


def _sides(*goals: Goal) -> tuple[str, ...]:
    return tuple(key for goal in goals for key in (goal.subject, goal.peer))


#: For --only: what to say for several keys at once.
GROUPS: Final = {
    "one-host": _sides(*_ONE_HOST_GOALS),
    "three-hosts": tuple(THREE_HOSTS),
    "idle-hosts": tuple(IDLE_HOSTS),
    "page-loads": tuple(PAGE_LOADS),
    "http2": tuple(HTTP2),
    "large-files": tuple(LARGE_FILES),
    "photos": tuple(PHOTOS),
    "idle": tuple(IDLE_MEMORY),
    "crowds": tuple(SLOW_CROWDS),
    **{f"crowd-{crowd}": tuple(rows) for crowd, rows in SLOW_CROWD_ROWS.items()},
    "busy-host": tuple(BUSY_HOST),
    "cold-disk": tuple(COLD_DISK),
    **{f"cold-{delay}ms": tuple(rows) for delay, rows in _COLD_ROWS.items()},
    **{f"cold-jobs-{delay}ms": tuple(rows) for delay, rows in COLD_JOB_ROWS.items()},
    **{f"cold-visitors-{delay}ms": tuple(rows) for delay, rows in COLD_VISITOR_ROWS.items()},
    "bare": tuple(BARE),
    "cluster": tuple(CLUSTER),
    "weed": tuple(WEED),
    "http": (*HTTP_DWS, *HTTP_NGINX, *BROWSERS, *BROWSERS_HTTPS, *LONG_TAIL, *FIRST_READS),
    "browsers": (*_sides(*_SITE_GOALS, _HTTPS_GOAL, *_TAIL_GOALS), "tasks-read-cpu"),
    "site": _sides(*_SITE_GOALS),
    "tails": _sides(*_TAIL_GOALS),
    "visits": (*_sides(*_VISITS), *FIRST_READS),
    "callers": (*_sides(*_CALLS), "tasks-read-cpu"),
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
    "releases": _sides(*_RELEASE_GOALS),
    "tenants": tuple(TENANTS),
    "certificates": tuple(CERTIFICATES),
    "history": tuple(HISTORY),
    "bulk": tuple(BULK),
    "many-files": tuple(MANY_FILES),
    **{f"many-{kind}": tuple(rows) for kind, rows in MANY_FILES_ROWS.items()},
    "catalog-speed": tuple(CATALOG_SPEED),
    "startup": tuple(STARTUP),
    "request-speed": tuple(REQUEST_SPEED),
    "proxies": tuple(PROXIES),
    "laptop": tuple(LAPTOP),
    "import": tuple(IMPORT),
    "versions": tuple(VERSIONS),
    "backup": tuple(_BACKUPS),
    "backup-speed": _sides(*_BACKUP_SPEED_GOALS),
    "backup-time": tuple(BACKUP_MIXED),
    "restore-time": tuple(DISTANT_RESTORE),
    "s3": (*S3_DWS, *S3_WEED, *S3_LONG_TAIL, *_S3_TRANSFERS),
    "s3-large": tuple(_S3_TRANSFERS),
    "s3-huge": tuple(S3_HUGE),
    "growth": tuple(GROWTH),
}


def chosen(only: tuple[str, ...], *, growth: bool) -> list[str]:
    """The keys that these words stand for; KeyError with those that stand for none."""
    if not only:
        return [*ROUNDS, *(GROWTH if growth else ())]
    only = tuple(ALIASES.get(word, word) for word in only)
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
