"""What is measured and what is wanted of it: the keys, their titles, the goals.

What lives here: the list. What must not: measuring (stages), judging (figures).
"""

from typing import Final

from loadgen.bench.figures import Goal, Series

#: key → (title, unit), in the order in which a round measures.
CALLERS: Final = {
    "tasks-read": ("4 KiB reads by 16 asyncio tasks with one client", "pages/s"),
    "tasks-put": ("4 KiB writes by 16 asyncio tasks with one client", "pages/s"),
}
WEED: Final = {
    "weed-write": ("weed benchmark -c 16 -replication 001: writes", "pages/s"),
    "weed-read": ("weed benchmark -c 16: reads", "pages/s"),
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
    "nginx-tail": ("nginx proxying to nginx: 20,000 images of 32 KiB", "requests/s"),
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
_PROXY_JOBS: Final = {
    "gets": "4,000 GETs", "posts": "4,000 POSTs", "logins": "4,000 GETs with forward_auth",
    "down": "200 MB down", "up": "200 MB up",
}  # fmt: skip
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
    "proxy-site-guarded": ("dws host: a static site behind an address list and a rate limit", "requests/s"),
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
}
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
DISTANT_RESTORE: Final = {
    f"{side}-400k{suffix}": (f"{program} restore of 2,000 files of 400 kB at 50 ms: {title}", unit)
    for suffix, title, unit in (("", "time", "s"), ("-memory", "peak memory", "MB"))
    for side, program in (("restore", "dws"), ("restic", "restic"))
}
_BACKUPS: Final = {**BACKUP_PAGES, **BACKUP_MIXED, **BACKUP_MEMORY, **DISTANT_RESTORE}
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
#: The rows that are measured without --only.
ROUNDS: Final = {**CALLERS, **WEED, **LONG_TAIL, **PAGE_LOADS, **HTTP2, **LARGE_FILES}
ALL: Final = {
    **ROUNDS, **_BACKUPS, **PHOTOS, **IDLE_MEMORY, **SLOW_CROWDS, **BUSY_HOST, **BULK, **LAPTOP, **IMPORT,
    **THREE_HOSTS, **MANY_FILES, **PROXIES, **COLD_DISK, **IDLE_HOSTS,
}  # fmt: skip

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
_PROXY_GOALS: Final = (
    Goal("proxy-memory", "", 40, "MiB added by ten proxies", at_most=True),
    *(
        Goal(f"host-proxy-{job}", f"caddy-proxy-{job}", 1.5, f"proxy, {title}: CPU vs Caddy", at_most=True)
        for job, title in _PROXY_JOBS.items()
        if job != "logins"
    ),
    Goal("host-proxy-logins", "caddy-proxy-logins", 1, "proxy with forward_auth: CPU vs Caddy", at_most=True),
    Goal("proxy-site-guarded", "proxy-site-alone", 0.9, "a site with an address list and a limit vs alone"),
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
    Goal("hosts-idle-cpu", "baseline-idle-cpu", 0.6, "idle host: CPU time vs the baseline", at_most=True),
    Goal("hosts-idle-writes", "", 1.5, "GB that an idle host writes in a day", at_most=True),
    *_PROXY_GOALS,
    *_LAPTOP_GOALS,
    Goal("import-time", "mirror-time", 1, "import from MinIO: time vs mc mirror", at_most=True),
    Goal("tasks-read", "weed-read", 1.3, "4 KiB reads by 16 asyncio tasks vs weed benchmark"),
    Goal("tasks-put", "weed-write", 1.8, "4 KiB writes by 16 tasks (fsynced) vs weed (not fsynced)"),
    Goal("backup-requests", "", 1000, "requests for a first backup of 100,000 pages", at_most=True),
    Goal("backup-next", "backup-first", 0.05, "upload after 1% changed vs the first backup", at_most=True),
    Goal("backup-next-time", "backup-first-time", 0.35, "time after 1% changed vs the first", at_most=True),
    Goal("restore-folder", "backup-first", None, "download for one folder in 100 vs the whole backup"),
    Goal("backup-mixed", "restic-mixed", 1.5, "backup of mixed files: time vs restic", at_most=True),
    Goal("restore-400k", "restic-400k", 2, "distant restore of 400 kB files: time vs restic", at_most=True),
    Goal("backup-large", "backup-medium", 1.25, "backup memory, 2 GiB vs 256 MiB", at_most=True),
    Goal("restore-large", "restore-medium", 1.25, "restore memory, 2 GiB vs 256 MiB", at_most=True),
)  # fmt: skip


#: For --only: what to say for several keys at once.
GROUPS: Final = {
    "one-host": tuple(key for goal in _ONE_HOST_GOALS for key in (goal.subject, goal.peer)),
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
    "reads": ("tasks-read", "weed-read"),
    "writes": ("tasks-put", "weed-write"),
    "bulk": tuple(BULK),
    "many-files": tuple(MANY_FILES),
    **{f"many-{kind}": tuple(rows) for kind, rows in MANY_FILES_ROWS.items()},
    "proxies": tuple(PROXIES),
    "laptop": tuple(LAPTOP),
    "import": tuple(IMPORT),
    "backup": tuple(_BACKUPS),
    "backup-time": tuple(BACKUP_MIXED),
    "restore-time": tuple(DISTANT_RESTORE),
}


def chosen(only: tuple[str, ...]) -> list[str]:
    """The keys that these words stand for; KeyError with those that stand for none."""
    if not only:
        return list(ROUNDS)
    unknown = [word for word in only if word not in ALL and word not in GROUPS]
    if unknown:
        raise KeyError(", ".join(unknown))
    wanted = {key for word in only for key in GROUPS.get(word, (word,))}
    return [key for key in ALL if key in wanted]


def goals_of(keys: list[str]) -> list[Goal]:
    """Those whose sides are both measured."""
    return [goal for goal in GOALS if goal.subject in keys and (not goal.peer or goal.peer in keys)]


def series_of(key: str) -> Series:
    return Series(key, *ALL[key])
