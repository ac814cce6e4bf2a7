"""A small client of the console's API."""

import http.client
import io
import json
import zipfile
from contextlib import closing
from typing import NamedTuple
from urllib.parse import quote, urlencode, urlsplit

from tests.web.sites.protocols import connect

#: A file name that would run or break a command if it were ever treated as markup or as shell code.
NASTY = '<img src=x onerror=alert(1)> "it\'s" $(id) & 100% #1?.txt'


class Reply(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)


def fetch(url, method="GET", body=None, headers=None):
    parts = urlsplit(url)
    with closing(connect(url)) as connection:
        connection.request(method, f"{parts.path}?{parts.query}".removesuffix("?"), body, headers or {})
        response = connection.getresponse()
        is_endless = "event-stream" in response.headers.get("content-type", "")
        return Reply(
            response.status, response.headers, response.readline() if is_endless else response.read()
        )


class Api:
    def __init__(self, url, token=""):
        self.url = url
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}

    def send(self, method, route, content=None, /, **parameters):
        """Send the parameters as JSON for a POST or PATCH without content, and otherwise as the query."""
        if method in ("POST", "PATCH") and content is None:
            content, parameters = json.dumps(parameters), {}
        return fetch(f"{self.url}/api/{quote(route)}?{urlencode(parameters)}", method, content, self.headers)

    def plan(self, method, route, /, **parameters):
        """Send a change as a dry run."""
        if method == "DELETE":
            return self.send(method, route, **parameters, dry_run="true")
        return self.send(method, route, json.dumps(parameters), dry_run="true")

    def ok(self, method, route, content=None, /, **parameters):
        reply = self.send(method, route, content, **parameters)
        assert reply.status == 200, reply.body
        return reply.json


def deploy_body(files):
    listed = [{"path": path, "size": len(content)} for path, content in files.items()]
    return json.dumps({"files": listed}).encode() + b"\n" + b"".join(files.values())


def tree(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


def unzipped(data):
    """Return the files of a downloaded zip file, by their paths within its top folder."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        assert len(set(archive.namelist())) == len(archive.namelist())
        return {name.partition("/")[2]: archive.read(name) for name in archive.namelist()}


def stored(client, prefix):
    return {it.name.removeprefix(prefix): client.get(it.name) for it in client.list(prefix)}
