"""The manual's example of `forward_auth`, with a real oauth2-proxy, a local OIDC provider and Chromium."""

import json
import re
import shlex
import shutil
import subprocess
import time
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm
from selenium.webdriver.common.by import By

from tests.cluster.sites.test_guards import LoginService, send, serving
from tests.cluster.sites.test_proxies import upstream
from tests.support import chromium
from tests.support.launcher.launch import launch
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("oauth2-proxy"), reason="needs oauth2-proxy, which conda-forge has"),
]

MANUAL = Path(__file__).parents[3] / "docs/reference/rules.md"
HOST, EMAIL = "wiki.example.org", "ann@example.org"
FETCH = "return fetch(arguments[0], {headers: arguments[1]}).then(async it => [it.status, await it.text()])"


class Provider(BaseHTTPRequestHandler):
    """An OpenID Connect provider whose one user signs in by following a link."""

    answer = LoginService.answer

    def do_GET(self):
        url, issuer = urlsplit(self.path), self.server.url
        query = dict(parse_qsl(url.query))
        if url.path == "/authorize":
            back = f"{query['redirect_uri']}?{urlencode({'code': 'code', 'state': query['state']})}"
            self.answer(200, [("Content-Type", "text/html")], f'<a href="{back}">Sign in</a>'.encode())
        elif url.path == "/keys":
            self.send_json({"keys": [{it: self.server.key[it] for it in ("kty", "n", "e")}]})
        else:
            paths = {"authorization_endpoint": "/authorize", "token_endpoint": "/token", "jwks_uri": "/keys"}
            self.send_json({"issuer": issuer, **{name: issuer + it for name, it in paths.items()}})

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        self.server.questions.append(form["grant_type"])
        claims = {"iss": self.server.url, "aud": "wiki", "sub": "ann", "exp": int(time.time()) + 3_600}
        token = jwt.encode(claims | {"email": EMAIL}, jwt.PyJWK(self.server.key), "RS256")
        self.send_json({"access_token": "a", "refresh_token": "r", "id_token": token, "expires_in": 3_600})

    def send_json(self, document):
        self.answer(200, [("Content-Type", "application/json")], json.dumps(document).encode())


def example(language):
    """Return the block of the manual's example that is written in this language."""
    blocks = re.findall(rf"```{language}\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    [block] = [it for it in blocks if "oauth2" in it]
    return block


@pytest.mark.parametrize("hosts", [1, 2])
def test_site_and_application_are_behind_oauth2_proxy(tmp_path, hosts):
    with ExitStack() as stack:
        cluster = stack.enter_context(launch(tmp_path / "data", hosts=hosts))
        provider, app = stack.enter_context(serving(Provider)), stack.enter_context(upstream())
        provider.key = RSAAlgorithm.to_jwk(rsa.generate_private_key(65_537, 2_048), as_dict=True)
        address = f"127.0.0.1:{free_port()}"
        command = shlex.split(
            example("text").replace("\\\n", "").replace("https://id.example.org", provider.url)
        )
        command += [f"--http-address={address}", "--cookie-secure=false", "--cookie-refresh=1s"]
        secrets = {"OAUTH2_PROXY_CLIENT_SECRET": "secret", "OAUTH2_PROXY_COOKIE_SECRET": "s" * 32}
        service = stack.enter_context(subprocess.Popen([shutil.which(command[0]), *command[1:]], env=secrets))
        stack.callback(service.terminate)

        # With two hosts, the service and the application belong to the one that the browser does not use.
        text = example("toml").replace("localhost:4180", address).replace("localhost:8000", app)
        on = f'on = ["{cluster.hosts[-1].entry.name}"]\n' if hosts > 1 else ""
        (tmp_path / "dws.toml").write_text('name = "test"\n' + re.sub("(?=proxy =|forward_auth =)", on, text))
        cluster.admin.create_bucket("wiki", public=False)
        cluster.admin.put({"/wiki/page.html": b"<title>Page</title><script src=a.js></script>"})
        cluster.admin.put(
            {"/wiki/index.html": b"Home", "/wiki/a.js": b"document.title += ' with its script'"}
        )
        cluster.command("apply", tmp_path / "dws.toml")
        for host in cluster.hosts:
            until(lambda it=host: send(it.url, "GET", "/a.js", {"Host": HOST}).status == 401, "oauth2-proxy")

        rules = f"--host-resolver-rules=MAP {HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        browser = chromium.start(tmp_path / "profile", flags=[rules])
        stack.callback(browser.quit)
        origin = f"http://{HOST}:{urlsplit(cluster.gateway).port}"
        browser.get(page := f"{origin}/page.html?a=1&b=%2F")
        assert browser.current_url.startswith(f"{provider.url}/authorize")
        browser.find_element(By.LINK_TEXT, "Sign in").click()
        until(lambda: browser.title == "Page with its script", "the page after the sign-in")
        assert browser.current_url == page

        forged = {"X-Auth-Request-Email": "root", "X_Auth_Request_Email": "root"}
        seen = json.loads(browser.execute_script(FETCH, "/app/", forged)[1])["headers"]
        assert [value for name, value in seen.items() if name.endswith("email")] == [EMAIL]
        assert seen["x-forwarded-for"] == "127.0.0.1"

        def session():
            assert browser.execute_script(FETCH, "/a.js", {})[0] == 200
            return browser.get_cookie("_oauth2_proxy")["value"]

        first = session()
        until(lambda: session() != first, "a refreshed cookie")
        assert "refresh_token" in provider.questions
        for host in cluster.hosts:
            cookie = {"Host": HOST, "Cookie": f"_oauth2_proxy={session()}"}
            assert send(host.url, "GET", "/app/", cookie).headers["cache-control"] == "private, no-cache"

        browser.execute_script("return fetch('/oauth2/sign_out', {redirect: 'manual'}).then(() => 0)")
        assert [browser.execute_script(FETCH, it, {})[0] for it in ("/a.js", "/app/")] == [401, 401]
        service.terminate()
        service.wait()
        assert send(cluster.gateway, "GET", "/a.js", cookie).status == 503
