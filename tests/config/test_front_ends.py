"""The commands, Python, the console's API and a file make the same records of the same random changes.

Each front end has a domain and a bucket of its own in one cluster. In texts, `@` stands for their name.
"""

import copy
import json
from concurrent.futures import ThreadPoolExecutor
from random import Random
from urllib.parse import urlsplit

import pytest

import dws
from dws.cli import exits
from dws.config.tables import toml_value
from dws.config.views import table_for
from dws.tenancy.records import Rule
from tests.cluster.sites.test_proxies import upstream as running_upstream
from tests.support.launcher.cluster import new_name
from tests.web.console.api_client import Api, fetch

pytestmark = pytest.mark.slow

PROXY_PATHS = ("/api", "/api/v1", "/app", "/app/new", "/closed/inner", "/old", "/private")
VISITS = ("/", "/api/a", "/api/v1/a", "/app/a", "/app/new/a", "/closed/inner/a", "/old/a", "/private/a.txt")
DONE, REFUSED = "done", "refused"


class FrontEnd:
    """Makes a change, and returns DONE, REFUSED or the reasons of its hazards."""

    def __init__(self, cluster, directory, upstream):
        self.cluster, self.admin, self.name = cluster, cluster.admin, new_name()
        self.host, self.path = f"{self.name}.test", directory / f"{self.name}.toml"
        self.rules = [
            {"path": "/closed/*", "respond": 403},
            {"path": "/old/*", "redirect": "/new"},
            {"path": "/app/*", "proxy": [upstream]},
        ]
        self.admin.create_bucket(self.name)
        self.admin.put({f"/{self.name}/{it}": b"stored" for it in ("index.html", "private/a.txt")})
        self.start()

    def start(self):
        self.admin.add_domain(self.host, to=f"/{self.name}")
        rules = [Rule(**it | {"proxy": tuple(it.get("proxy", ()))}) for it in self.rules]
        self.admin.set_domain(self.host, rules=rules)

    def do(self, step):
        kind, *arguments = step
        try:
            return getattr(self, kind)(*arguments) or DONE
        except dws.Unsafe as error:
            return sorted({it.reason for it in error.hazards})
        except (dws.BadRequest, dws.ConfigError, dws.Refused):
            return REFUSED

    def state(self):
        """Return the records without their times and secrets, and what visitors get."""
        proxies = {it.name: table_for(it.proxy) for it in self.admin.proxies() if it.proxy.host == self.host}
        bucket = self.admin.bucket(self.name)
        users = [(it.prefix, it.user) for it in self.admin.passwords() if self.name in it.prefix]
        visits = [self.visit(it) for it in VISITS]
        state = proxies, (bucket.public, bucket.quota_bytes), users, visits
        return json.dumps(state, sort_keys=True).replace(self.name, "@")

    def visit(self, path):
        reply = fetch(self.cluster.gateway + path, headers={"Host": self.host})
        if reply.headers.get("content-type") != "application/json":
            return reply.status
        seen = reply.json
        return seen["target"], seen["headers"].get("x-key")


class Python(FrontEnd):
    def add_proxy(self, path, upstream, options):
        self.admin.add_proxy(self.host + path, [upstream], **options)

    def set_proxy(self, path, upstream, options):
        self.admin.set_proxy(self.host + path, [upstream], **options)

    def remove_proxy(self, path):
        self.admin.remove_proxy(self.host + path)

    def set_bucket(self, options):
        self.admin.set_bucket(self.name, **options)

    def set_password(self, path, user):
        self.admin.set_password(self.host + path, user, "sesame")

    def remove_password(self, path, user):
        self.admin.remove_password(self.host + path, user)


class Commands(FrontEnd):
    def run(self, *words, **options):
        result = self.cluster.command(*words, check=False, **options)
        assert result.exit_code in (exits.OK, exits.FAILED, exits.USAGE, exits.UNSAFE), result.stderr
        if result.exit_code == exits.UNSAFE:
            return ["exposure"] if "--allow-public" in result.stderr else result.stderr
        return REFUSED if result.exit_code else DONE

    def flags(self, options):
        flags = ["--strip-prefix" if options["strip_prefix"] else "--no-strip-prefix"]
        flags += ["--hash-by", options["hash_by"] or "off"]
        return flags + [f"--request-header={name}: {it}" for name, it in options["request_headers"].items()]

    def add_proxy(self, path, upstream, options):
        return self.run("proxy", "add", self.host + path, upstream, *self.flags(options))

    def set_proxy(self, path, upstream, options):
        return self.run("proxy", "set", self.host + path, upstream, *self.flags(options))

    def remove_proxy(self, path):
        return self.run("proxy", "rm", self.host + path)

    def set_bucket(self, options):
        visibility = "--public" if options["public"] else "--private"
        return self.run("bucket", "set", self.name, visibility, "--quota", f"{options['quota_bytes']}B", "-y")

    def set_password(self, path, user):
        return self.run("password", "set", self.host + path, user, input="sesame")

    def remove_password(self, path, user):
        return self.run("password", "rm", self.host + path, user)


class Console(FrontEnd):
    def start(self):
        super().start()
        self.api = Api(self.cluster.console, self.admin.create_access_key(self.name, admin=True).token)

    def send(self, method, route, **parameters):
        reply = self.api.send(method, route, **parameters)
        assert reply.status in (200, 400, 409), reply.body
        if hazards := reply.json.get("hazards"):
            return sorted({it["reason"] for it in hazards})
        return DONE if reply.status == 200 else REFUSED

    def add_proxy(self, path, upstream, options):
        return self.send("POST", "proxies", name=self.host + path, upstreams=[upstream], **options)

    def set_proxy(self, path, upstream, options):
        return self.send("PATCH", "proxies", name=self.host + path, upstreams=[upstream], **options)

    def remove_proxy(self, path):
        return self.send("DELETE", "proxies", name=self.host + path)

    def set_bucket(self, options):
        return self.send("PATCH", "buckets", name=self.name, **options)

    def set_password(self, path, user):
        return self.send("POST", "passwords", path=self.host + path, user=user, password="sesame")

    def remove_password(self, path, user):
        return self.send("DELETE", "passwords", path=f"/{self.name}{path}/", user=user)


class File(FrontEnd):
    """Edits its tables, and takes the edit back if the file is refused."""

    def start(self):
        self.tables = {"rules": self.rules, "proxies": {}, "bucket": {"public": False}, "passwords": []}
        self.apply()

    def do(self, step):
        before = copy.deepcopy(self.tables)
        if (result := super().do(step)) != DONE:
            self.tables = before
        return result

    def apply(self):
        tables = self.tables
        document = {
            "name": self.name,
            "domains": {self.host: {"site": f"/{self.name}", "rules": tables["rules"]}},
            "buckets": {self.name: tables["bucket"]},
            "passwords": [
                {"path": self.host + at, "user": it, "secret_env": "A"} for at, it in tables["passwords"]
            ],
        }
        if tables["proxies"]:
            document["proxies"] = {self.host + path: it for path, it in tables["proxies"].items()}
        self.path.write_text("\n".join(f"{key} = {toml_value(it)}" for key, it in document.items()))
        dws.apply(self.admin, self.path, prune=True, env={"A": "sesame", "one": "one", "two": "two"})

    def rule_at(self, path):
        return next((it for it in self.tables["rules"] if it["path"] == f"{path}/*" and "proxy" in it), None)

    def add_proxy(self, path, upstream, options):
        keys = {"strip_prefix": options["strip_prefix"], "hash_by": options["hash_by"]}
        keys["request_headers_env"] = options["request_headers"]
        if rule := self.rule_at(path):
            rule |= keys | {"proxy": [upstream]}
        else:
            self.tables["proxies"][path] = keys | {"upstreams": [upstream]}
        self.apply()

    set_proxy = add_proxy

    def remove_proxy(self, path):
        if rule := self.rule_at(path):
            self.tables["rules"].remove(rule)
        else:
            del self.tables["proxies"][path]
        self.apply()

    def set_bucket(self, options):
        self.tables["bucket"] = {"public": options["public"], "quota": f"{options['quota_bytes']}B"}
        self.apply()

    def set_password(self, path, user):
        self.tables["passwords"].append([path, user])
        self.apply()

    def remove_password(self, path, user):
        self.tables["passwords"].remove([path, user])
        self.apply()


def drawn_step(random, state, upstreams):
    """Return a change that applies to the present proxies and passwords."""
    proxies, _, users, _ = json.loads(state)
    options = {
        "strip_prefix": random.random() < 0.5,
        "hash_by": random.choice(["", "", "ip", "cookie:session", "Cookie: id", "nothing"]),
        "request_headers": {"x-key": random.choice(["one", "two"])},
    }
    path, login = (
        random.choice(PROXY_PATHS),
        (random.choice(["/api", "/private"]), random.choice(["ann", "bob"])),
    )
    is_known = f"@.test{path}" in proxies
    steps = [
        *[("set_proxy" if is_known else "add_proxy", path, random.choice(upstreams), options)] * 4,
        *(("remove_proxy", name.removeprefix("@.test")) for name in list(proxies)[:2]),
        ("set_bucket", {"public": random.random() < 0.3, "quota_bytes": random.randint(1, 3) << 20}),
        ("remove_password" if [f"/@{login[0]}/", login[1]] in users else "set_password", *login),
        *(("remove_password", prefix[2:-1], user) for prefix, user in users[:1]),
    ]
    return random.choice(steps)


@pytest.mark.timeout(900)
def test_same_changes_give_the_same_records_refusals_and_responses(
    shared_cluster, tmp_path, seed, is_release_run
):
    random, outcomes = Random(seed), []
    with running_upstream() as upstream, ThreadPoolExecutor(4) as pool:
        forbidden = [urlsplit(it).netloc for it in (shared_cluster.endpoint, shared_cluster.gateway)]
        upstreams = [*[upstream, f"{upstream}/base"] * 4, *forbidden]
        front_ends = [it(shared_cluster, tmp_path, upstream) for it in (Python, Commands, Console, File)]
        state = front_ends[0].state()
        for _ in range(120 if is_release_run else 24):
            step = drawn_step(random, state, upstreams)
            results = list(pool.map(lambda it, step=step: it.do(step), front_ends))
            states = [it.state() for it in front_ends]
            assert results == [results[0]] * 4, step
            assert states == [states[0]] * 4, step
            assert results[0] == DONE or states[0] == state, step
            state = states[0]
            outcomes.append(results[0])
    assert DONE in outcomes and any(it != DONE for it in outcomes)
