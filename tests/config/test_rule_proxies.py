"""The proxy of a rule has the names, the options and the commands of any proxy."""

import tomllib

import pytest

import dws
from dws.config.changing import plan_of
from tests.cluster.sites.test_proxies import upstream as running_upstream
from tests.declared.test_applying import HASH, File
from tests.support.waiting import until
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow


@pytest.fixture
def file(shared_cluster, tmp_path):
    return File(shared_cluster, tmp_path)


def visit(file, path="/"):
    return fetch(file.cluster.gateway + path, headers={"Host": file.host})


def names(file):
    return [
        it.name.removeprefix(file.host) for it in file.cluster.admin.proxies() if it.proxy.host == file.host
    ]


def test_rule_has_a_secret_header_and_an_error_page_that_an_export_keeps(file):
    admin = file.cluster.admin
    (page := file.path.with_name("down.html")).write_text("Später", "utf-16")
    with running_upstream() as url:
        keys = 'request_headers_env = { X-Key = "KEY" }, error_page = "down.html"'
        other = f'{{ path = "/other/*", proxy = ["{url}"] }}'
        text = f'[domains."@.test"]\nrules = [{other}, {{ proxy = ["{url}"], {keys} }}]'
        with pytest.raises(dws.ConfigError, match="the variable KEY is new here"):
            file.apply(text)
        assert file.apply(text, env={"KEY": "sesame"}) == ["add domain"]
        assert file.apply(text, env={"KEY": "sesame"}) == file.apply(text) == []
        assert [visit(file, it).json["headers"].get("x-key") for it in ("/", "/other/")] == ["sesame", None]
        exported = dws.export(admin, file.name)
        assert "sesame" not in f"{exported}{[it.extra for it in admin.list('/_dws/config/')]}"
        [_, rule] = tomllib.loads(exported)["domains"][file.host]["rules"]
        assert (rule["error_page"], rule["request_headers_env"]) == ("(hidden)", {"x-key": "(hidden)"})
        assert file.apply(text.replace('"KEY"', '"(hidden)"').replace("down.html", "(hidden)")) == []
        assert file.apply(text, env={"KEY": "other"}) == ["change domain"]
        assert visit(file).json["headers"]["x-key"] == "other"
    until(lambda: visit(file).body == "Später".encode(), "the error page is sent")
    page.write_text("Soon")
    assert file.apply(text) == ["change domain"]
    until(lambda: visit(file).body == b"Soon", "the new error page is sent")
    admin.set_proxy(file.host, error_page=b"")
    assert not any(it.size for it in admin.list(f"/_dws/config/error-pages/{file.host}/"))


def test_commands_change_and_remove_the_proxies_of_rules_but_keep_their_guards(file):
    admin = file.cluster.admin
    with running_upstream() as url:
        rules = (
            f'{{ path = "/api/*", methods = ["POST"], proxy = ["{url}/posts"] }}',
            f'{{ path = "/api/*", proxy = ["{url}/api"], strip_prefix = true }}',
            f'{{ path = "/*.php", proxy = ["{url}/php"], allow = ["10.0.0.0/8"] }}',
        )
        text = f'[domains."@.test"]\nrules = [{", ".join(rules)}]'
        file.apply(text)
        assert names(file) == ["/*.php", "/api", "/api#2"]
        with pytest.raises(dws.Refused, match="dws proxy set"):
            admin.add_proxy(f"{file.host}/api", [url])
        changed = admin.set_proxy(f"{file.host}/api#2", [f"{url}/new"], response_headers={"X-By": "set"})
        assert (changed.state, changed.proxy.response_headers) == ("up", {"x-by": "set"})
        assert (visit(file, "/api/a").json["target"], visit(file, "/api/a").headers["x-by"]) == (
            "/new/a",
            "set",
        )

        [planned] = admin.internal.run(lambda it: plan_of(it.remove_proxy(f"{file.host}/*.php"))).changes
        assert (planned.action, planned.kind, len(names(file))) == ("change", "domain", 3)
        admin.remove_proxy(f"{file.host}/*.php")
        assert (names(file), visit(file, "/a.php").status) == (["/api", "/api#2"], 403)
        actions = [it.action for it in admin.audit_log() if it.target.startswith(file.host)]
        assert actions == ["domain add", "proxy set", "proxy rm"]
        assert file.apply(text) == ["change domain"] and visit(file, "/api/a").json["target"] == "/api/a"


def test_key_for_one_domain_sets_its_secret_header_and_error_page(file):
    file.path.with_name("down.html").write_text("Soon")
    with running_upstream() as url:
        key = file.cluster.admin.create_access_key(file.name, domains=[file.host], upstreams=[url])
        keys = 'request_headers_env = { X-Key = "KEY" }, error_page = "down.html"'
        path = file.write(f'[domains."@.test"]\nrules = [{{ proxy = ["{url}"], {keys} }}]')
        env = file.cluster.laptop_environment | {"DWS_TOKEN": key.token, "KEY": "sesame"}
        file.cluster.command("apply", path, env=env)
        assert visit(file).json["headers"]["x-key"] == "sesame"
        file.cluster.admin.set_proxy(file.host, compress=False)
        assert "secret" not in file.cluster.command("apply", path, env=env).stdout
    until(lambda: visit(file).body == b"Soon", "the error page is sent")


def test_proxy_with_a_password_becomes_a_site_without_a_flag(file):
    file.cluster.admin.create_bucket(file.name)
    file.cluster.admin.put({f"/{file.name}/{it}": b"a" for it in ("index.html", "staff/index.html")})
    rules = 'rules = [{ path = "/api/*", proxy = [":9"] }]'
    rest = f'{rules}\n[[passwords]]\npath = "@.test/staff"\nuser = "ann"\nhash = "{HASH}"'
    for site in ("", 'site = "/@"'):
        file.apply(f'[domains."@.test"]\n{site}\n{rest}')
        assert file.visit("/staff/") == 401


def test_last_upstream_of_a_group_is_removed_only_with_a_new_list(file):
    admin = file.cluster.admin
    admin.add_proxy(file.host, ["east=:9", "west=:10"], hash_by="ip")
    with pytest.raises(dws.Refused, match="the group east would have no upstream"):
        admin.set_proxy(file.host, remove=[":9"])
    assert [it.upstream.group for it in admin.set_proxy(file.host, ["west=:10"]).upstreams] == ["west"]


def test_proxy_of_a_command_outlasts_a_file_until_a_rule_takes_its_address(file):
    with running_upstream() as url:
        front = f'{{ proxy = ["{url}/front"] }}'
        file.apply(f'[domains."@.test"]\nrules = [{front}]')
        file.cluster.admin.add_proxy(f"{file.host}/api", [f"{url}/command"])
        assert file.apply(f'[domains."@.test"]\nrules = [{front}]') == []
        assert [visit(file, it).json["target"] for it in ("/", "/api/")] == ["/front/", "/command/api/"]

        maintenance = f'[domains."@.test"]\nrules = [{{ respond = 503 }}, {front}]'
        assert file.apply(maintenance) and visit(file, "/api/").status == 503
        with pytest.raises(dws.Refused, match="rule 1"):
            file.cluster.admin.add_proxy(f"{file.host}/new", [url])

        text = f'[domains."@.test"]\nrules = [{{ path = "/api/*", proxy = ["{url}/file"] }}, {front}]'
        assert file.apply(text) == ["change domain", "remove proxy"]
        assert (names(file), visit(file, "/api/").json["target"]) == (["", "/api"], "/file/api/")
