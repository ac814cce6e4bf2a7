"""How visitors and customers reach the cluster: their credentials, and a read through each gateway."""

import json
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

from botocore.credentials import Credentials

import dws
from tests.pairs.cluster import FaultyCluster
from tests.pairs.model import PASSWORD, Bucket, Credential, Model, Route
from tests.support.waiting import until
from tests.web.console.api_client import Api, Reply, fetch
from tests.web.s3.sender import Response, Sender

RETRIED = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
REFUSALS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
LOGIN = {"Authorization": f"Basic {b64encode(PASSWORD.encode()).decode()}"}


def new_key(cluster: FaultyCluster, name: str, folder: str) -> Credential:
    made = cluster.admin.create_access_key(name, write=[folder])
    return Credential(name, made.token, (made.key.id, made.secret))


def new_token(cluster: FaultyCluster, name: str, folder: str) -> Credential:
    """Return a credential from `dws token`, of which the cluster has no record."""
    http, s3 = (
        json.loads(cluster.command("token", grant, folder, "--for", "1d", "--json").stdout)
        for grant in ("--read", "--s3-read")
    )
    return Credential(name, http["token"], (s3["access_key"], s3["secret_key"]))


def s3_client(cluster: FaultyCluster, reader: Credential) -> Sender:
    return Sender(cluster.s3.removeprefix("http://"), Credentials(*reader.s3_key))


def answer_to(request: Callable[[], Reply | Response]) -> Reply | Response:
    """Repeat a request while its gateway is still reconnecting after a fault."""
    return until(lambda: (reply := request()).status not in RETRIED and reply, "a gateway to be available")


def listed_ids(cluster: FaultyCluster, model: Model, *, with_older: bool = True) -> list[tuple[str, str]]:
    """Return the name and id of each version that S3 lists in the buckets with versioning."""
    found = []
    for bucket in (it for it in model.buckets.values() if it.has_versioning and not it.is_removed):
        reply = answer_to(partial(s3_client(cluster, bucket.key), f"GET /{bucket.name}?versions"))
        assert reply.texts("IsTruncated") == ["false"], reply.body
        found += [
            (bucket.folder + it.findtext("{*}Key"), it.findtext("{*}VersionId"))
            for it in ElementTree.fromstring(reply.body).iterfind("{*}Version")
            if with_older or it.findtext("{*}IsLatest") == "true"
        ]
    return found


def gateways_accepting(cluster: FaultyCluster, key: Credential) -> dict[Route, bool]:
    """Send each gateway a request that needs a key but changes nothing, and return whether it accepted."""
    console = Api(cluster.console, key.token)
    requests = {
        Route.HTTP: partial(fetch, f"{cluster.gateway}/missing", "DELETE", None, console.headers),
        Route.S3: partial(s3_client(cluster, key), "GET /"),
        Route.CONSOLE: partial(console.send, "GET", "session"),
    }
    return {route: answer_to(request).status not in REFUSALS for route, request in requests.items()}


def read_preview(
    cluster: FaultyCluster, link: str, path: str, *, with_secret: bool = True, with_password: bool = False
) -> Reply:
    url = urlsplit(link)
    query = url.query if with_secret else ""
    return fetch(
        f"{cluster.gateway}/{quote(path)}?{query}",
        headers={"Host": url.netloc} | (LOGIN if with_password else {}),
    )


def visit(cluster: FaultyCluster, bucket: Bucket, path: str, *, is_anonymous: bool = False) -> Reply:
    """Request a path of a site with its password, or with the customer's key if the site is closed."""
    headers = LOGIN if bucket.has_visitors else {"Authorization": f"Bearer {bucket.key.token}"}
    folder, host = ("/", {"Host": bucket.domain}) if bucket.has_domain else (bucket.folder, {})
    return fetch(cluster.gateway + folder + quote(path), headers=host if is_anonymous else headers | host)


def read(
    cluster: FaultyCluster,
    route: Route,
    reader: Credential | None,
    bucket: Bucket,
    path: str,
    version: int = 0,
) -> Reply | Response:
    """Read a file, anonymously if `reader` is None. Only S3 and the console can select a `version`."""
    name = bucket.folder + path
    match route:
        case Route.DOMAIN:
            return fetch(f"{cluster.gateway}/{quote(path)}", headers={"Host": bucket.domain})
        case Route.HTTP:
            headers = {"Authorization": f"Bearer {reader.token}"} if reader else {}
            return fetch(cluster.gateway + quote(name), headers=headers)
        case Route.S3:
            target = quote(name) + (f"?versionId={dws.format_version(version)}" if version else "")
            if reader is None:
                return fetch(cluster.s3 + target)
            return s3_client(cluster, reader)(f"GET {target}")
        case Route.CONSOLE:
            api = Api(cluster.console, reader.token if reader else "")
            selection = {"version": dws.format_version(version)} if version else {}
            link = api.send("POST", "links", name=name, valid_s=3600, listed=False, **selection)
            return fetch(api.url + link.json["url"]) if link.status == HTTPStatus.OK else link
