"""What people do with each S3 client, set up as the S3 guide says. What is read back is compared by SHA-256.

Clients see nothing of the environment or the home of whoever runs the tests, so they know of no other server
and no other key. Their retries are their defaults.
"""

import hashlib
import json
import os
import random
import re
import shutil
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from email.message import Message
from importlib.util import find_spec
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import quote, urlsplit
from urllib.request import Request, urlopen

import pytest
from botocore.credentials import Credentials

from dws.protocol.limits import MIB
from tests.conftest import FAMILY_VARIABLE
from tests.support.waiting import until
from tests.web.s3.sender import Sender

PROGRAMS = Path(__file__).parent / "programs"
WITHIN_S = 300.0
ODD = "odd/a b+c&d=é 100%.txt"
#: The large one is more than a part of any client.
SIZES = {
    "index.html": 300,
    "empty": 0,
    ODD: 70_000,
    "odd.txt": 1,
    "a/b/c.bin": MIB,
    "large.bin": 17 * MIB + 1,
}


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def digests(root: Path) -> dict[str, str]:
    files = (path for path in root.rglob("*") if path.is_file())
    return {str(path.relative_to(root)): sha256(path.read_bytes()) for path in files}


class User:
    """With a home, files in its folder `files`, and the access key of a bucket that is not there yet."""

    def __init__(self, home: Path, url: str, authority: Path, bucket: str, key: str, secret: str) -> None:
        self.home, self.url, self.authority = home, url, authority
        self.bucket, self.key, self.secret = bucket, key, secret
        self.files = home / "files"
        self._random = random.Random(bucket)
        for name, size_bytes in SIZES.items():
            (self.files / name).parent.mkdir(parents=True, exist_ok=True)
            (self.files / name).write_bytes(self._random.randbytes(size_bytes))
        self.environment = {
            **{name: os.environ.get(name, "") for name in ("PATH", "NODE_PATH", FAMILY_VARIABLE)},
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "SSL_CERT_FILE": str(authority),
            "AWS_ACCESS_KEY_ID": key,
            "AWS_SECRET_ACCESS_KEY": secret,
            "AWS_ENDPOINT_URL": url,
            "AWS_DEFAULT_REGION": "dws",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def tool(self, *command: str | Path, **variables: str) -> Callable[..., str]:
        """Runs the command with more words, and gives its output. It must succeed."""

        def run(*words: str) -> str:
            done = subprocess.run(
                [*command, *words], cwd=self.home, env=self.environment | variables, stdin=subprocess.DEVNULL,
                capture_output=True, encoding="utf-8", timeout=WITHIN_S, check=False,
            )  # fmt: skip
            assert done.returncode == 0, f"{done.args}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
            return done.stdout

        return run

    @contextmanager
    def running(self, *command: str, says: str, **variables: str) -> Iterator[str]:
        """A server, once its log matches `says`; what matched."""
        log = self.home / "server.log"
        with log.open("wb") as out:
            process = subprocess.Popen(
                command, cwd=self.home, env=self.environment | variables, stdout=out, stderr=out
            )

        def said() -> re.Match[str] | None:
            has_ended = process.poll() is not None
            text = log.read_text("utf-8", "replace")
            if has_ended and (refusal := re.search(r"(fuse|fusermount3?): .*", text)):
                pytest.skip(f"this machine allows no mount: {refusal[0]}")
            assert not has_ended, command
            return re.search(says, text)

        try:
            yield until(said, f"{command[0]} is up")[0]
        finally:
            process.terminate()
            process.wait(WITHIN_S)
            print(log.read_text("utf-8", "replace")[-2000:])

    def ask(
        self, method: str, url: str, body: bytes | None = None, kind: str = "application/octet-stream"
    ) -> tuple[Message, bytes]:
        headers = {"Accept": kind} | ({} if body is None else {"Content-Type": kind})
        request = Request(url, body, headers, method=method)
        trust = ssl.create_default_context(cafile=self.authority)
        with urlopen(request, timeout=WITHIN_S, context=trust) as answer:
            return answer.headers, answer.read()

    def edit(self) -> None:
        (self.files / "index.html").write_bytes(self._random.randbytes(500))
        (self.files / "a/b/c.bin").unlink()

    def rename(self, old: str, new: str) -> None:
        (self.files / old).rename(self.files / new)

    def compare(self, folder: str) -> None:
        found, wanted = digests(self.home / folder), digests(self.files)
        assert found == wanted, found.items() ^ wanted.items()

    def compare_at(self, url: str, name: str) -> None:
        assert sha256(self.ask("GET", url)[1]) == sha256((self.files / name).read_bytes()), url


def program(name: str) -> str:
    return shutil.which(name) or pytest.skip(f"there is no {name} (Debian: {name})")


def python_with(module: str) -> str:
    return sys.executable if find_spec(module) else pytest.skip(f"there is no {module} (the extra test-slow)")


def restic(user: User) -> None:
    run = user.tool(
        program("restic"), "-r", f"s3:{user.url}/{user.bucket}", "--no-cache", RESTIC_PASSWORD="x"
    )
    run("init")
    run("backup", "files")
    user.edit()
    run("backup", "files")
    run("forget", "--keep-last", "1", "--prune", "--max-unused", "0")
    run("check", "--read-data")
    run("restore", "latest", "--target", "back")
    user.compare("back/files")


def rclone(user: User) -> None:
    run, bucket = user.tool(program("rclone"), RCLONE_S3_UPLOAD_CUTOFF="8M"), f"dws:{user.bucket}"
    run("config", "create", "dws", "s3", "provider=Other", "env_auth=true", f"endpoint={user.url}")
    run("sync", "files", bucket)
    user.edit()
    os.utime(user.files / ODD, (1e9, 1e9))
    run("sync", "files", bucket)
    run("moveto", f"{bucket}/large.bin", f"{bucket}/moved.bin")
    user.rename("large.bin", "moved.bin")
    run("check", "files", bucket)
    run("copy", bucket, "back")
    user.compare("back")
    assert (user.home / "back" / ODD).stat().st_mtime == 1e9
    serve = ("rclone", "serve", "webdav", bucket, "--addr", "127.0.0.1:0")
    with user.running(*serve, says=r"http://127\.0\.0\.1:\d+/") as url:
        user.compare_at(url + quote(ODD), ODD)
    run("purge", bucket)
    assert user.bucket not in run("lsd", "dws:")


def aws_1(user: User) -> None:
    _aws(user, python_with("awscli"), "-m", "awscli")


def aws_2(user: User) -> None:
    # Both versions have one name.
    for folder in os.get_exec_path():
        if path := shutil.which("aws", path=folder):
            told = subprocess.run([path, "--version"], capture_output=True, timeout=WITHIN_S, check=False)
            if told.stdout.startswith(b"aws-cli/2"):
                _aws(user, path)
                return
    pytest.skip("there is no aws-cli 2 (Debian: awscli)")


def _aws(user: User, *command: str) -> None:
    # Debian 12's does not know AWS_ENDPOINT_URL.
    run = user.tool(*command, "--endpoint-url", user.url, "s3", AWS_CA_BUNDLE=str(user.authority))
    bucket = f"s3://{user.bucket}"
    # aws compares the times of files with those of objects, which are whole seconds.
    for name in SIZES:
        os.utime(user.files / name, (1e9, 1e9))
    run("mb", bucket)
    run("sync", "files", bucket)
    user.edit()
    told = run("sync", "files", bucket, "--delete", "--no-progress")
    assert sorted(line.split(":")[0] for line in told.splitlines()) == ["delete", "upload"], told
    run("mv", f"{bucket}/large.bin", f"{bucket}/moved.bin")
    user.rename("large.bin", "moved.bin")
    run("sync", bucket, "back")
    user.compare("back")
    user.compare_at(run("presign", f"{bucket}/{ODD}").strip(), ODD)
    _aws_with_the_bucket_in_host(user, *command)
    run("rb", bucket, "--force")


def _aws_with_the_bucket_in_host(user: User, *command: str) -> None:
    """A misread listing would look empty, and `sync --delete` would delete the local files."""
    if not user.url.startswith("http:"):
        return
    config = user.home / "virtual.conf"
    config.write_text("[default]\ns3 =\n  addressing_style = virtual\n", "utf-8")
    # The gateway is also the proxy, so the host name needs no DNS.
    run = user.tool(*command, HTTP_PROXY=user.url, AWS_CONFIG_FILE=str(config))
    with pytest.raises(AssertionError, match="path-style"):
        run(
            "--endpoint-url",
            "http://s3.unknown.test",
            "s3",
            "sync",
            f"s3://{user.bucket}",
            "back",
            "--delete",
        )
    run("--endpoint-url", "http://s3.localhost", "s3", "sync", f"s3://{user.bucket}", "virtual")
    user.compare("back")
    user.compare("virtual")


def s3cmd(user: User) -> None:
    python, address, bucket = python_with("S3"), urlsplit(user.url), f"s3://{user.bucket}"
    run = user.tool(
        python, Path(python).with_name("s3cmd"), "--ssl" if address.scheme == "https" else "--no-ssl",
        f"--host={address.netloc}", f"--host-bucket={address.netloc}",
    )  # fmt: skip
    run("mb", bucket)
    run("sync", "files/", bucket)
    user.edit()
    run("sync", "--delete-removed", "files/", bucket)
    run("mv", f"{bucket}/large.bin", f"{bucket}/moved.bin")
    user.rename("large.bin", "moved.bin")
    assert str(SIZES["large.bin"]) in run("info", f"{bucket}/moved.bin")
    run("sync", bucket, "back/")
    user.compare("back")
    run("rb", "--recursive", "--force", bucket)


def boto3(user: User) -> None:
    script = PROGRAMS / "with_boto3.py"
    user.tool(sys.executable, script, AWS_CA_BUNDLE=str(user.authority))(user.bucket, *SIZES)
    user.compare("back")


def minio(user: User) -> None:
    user.tool(python_with("minio"), PROGRAMS / "with_minio.py")(user.bucket, *SIZES)
    user.compare("back")


def javascript(user: User, **variables: str) -> None:
    if not Path(user.environment["NODE_PATH"], "@aws-sdk").is_dir():
        pytest.skip("NODE_PATH has no @aws-sdk (npm: @aws-sdk/client-s3, @aws-sdk/lib-storage)")
    script = PROGRAMS / "with_aws_sdk.cjs"
    user.tool(program("node"), script, NODE_EXTRA_CA_CERTS=str(user.authority), **variables)(
        user.bucket, *SIZES
    )
    user.compare("back")


def javascript_virtual_hosts(user: User) -> None:
    """At a host name, the SDK puts the bucket into Host."""
    javascript(user, AWS_ENDPOINT_URL=user.url.replace("127.0.0.1", "s3.localhost"))


def pgbackrest(user: User) -> None:
    """Its repository commands use the same S3 driver as a backup, and need no PostgreSQL."""
    if not user.url.startswith("https"):
        pytest.skip("pgBackRest speaks only HTTPS")
    _make_bucket(user)
    options = {
        "type": "s3", "path": "/repo", "s3-bucket": user.bucket, "s3-endpoint": "s3.localhost",
        "s3-region": "us-east-1", "s3-key": user.key, "s3-key-secret": user.secret,
        # The system's resolver may not know *.localhost.
        "storage-host": "localhost", "storage-port": urlsplit(user.url).port,
        "storage-ca-file": user.authority,
    }  # fmt: skip
    config = user.home / "pgbackrest.conf"
    config.write_text("[global]\n" + "".join(f"repo1-{name}={value}\n" for name, value in options.items()))
    command = f"{program('pgbackrest')} --config={config}"
    shell = user.tool("sh", "-c")
    shell(f"{command} repo-put wal/large < files/large.bin")
    assert shell(f"{command} repo-ls wal") == "large\n"
    shell(f"{command} repo-get wal/large | cmp - files/large.bin")
    shell(f"{command} repo-rm --recurse wal")
    assert shell(f"{command} repo-ls wal") == ""


def presigned_links(user: User) -> None:
    """Without a region, boto3 and s3fs make links with Signature Version 2."""
    del user.environment["AWS_DEFAULT_REGION"]
    run = user.tool(python_with("s3fs"), PROGRAMS / "with_links.py", AWS_CA_BUNDLE=str(user.authority))
    links = run(user.bucket, ODD).split()
    assert len(links) == 2 and all("AWSAccessKeyId=" in link for link in links)
    for link in links:
        user.compare_at(link, ODD)


def _make_bucket(user: User) -> None:
    """Create the bucket for a client that cannot do so itself."""
    url = urlsplit(user.url)
    send = Sender(url.netloc, Credentials(user.key, user.secret), scheme=url.scheme)
    assert send(f"PUT /{user.bucket}").status == 200


def s3fs(user: User) -> None:
    _make_bucket(user)
    (user.home / "mount").mkdir()
    (user.home / ".passwd-s3fs").touch(0o600)
    (user.home / ".passwd-s3fs").write_text(f"{user.key}:{user.secret}\n")
    options = f"url={user.url},use_path_request_style,multipart_threshold=10"
    command = ("stdbuf", "-oL", program("s3fs"), user.bucket, "mount", "-f", "-o", options)
    shell = user.tool("sh", "-ec")
    with user.running(*command, says="init v", CURL_CA_BUNDLE=str(user.authority)):
        shell("cp -r files mount")
        for root in ("mount/files", "files"):
            shell(f"cd {root}; mv odd even; chmod 600 empty; echo more >>large.bin; rm -r a")
    # Again, so that nothing comes from a cache.
    with user.running(*command, says="init v", CURL_CA_BUNDLE=str(user.authority)):
        shell("cp -a mount/files back; rm -r mount/files")
    user.compare("back")
    assert (user.home / "back/empty").stat().st_mode & 0o777 == 0o600


def registry(user: User) -> None:
    """Push, pull and delete, by the requests of the OCI distribution specification."""
    _make_bucket(user)
    s3 = {"regionendpoint": user.url, "region": "dws", "bucket": user.bucket}
    storage = {"s3": s3 | {"accesskey": user.key, "secretkey": user.secret}, "delete": {"enabled": True}}
    settings = {"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:0"}}
    (user.home / "registry.yml").write_text(json.dumps(settings))
    kind = "application/vnd.oci.image.manifest.v1+json"
    serve = (program("docker-registry"), "serve", "registry.yml")
    with user.running(*serve, says=r'(?<=listening on )[\d.:]+(?=")') as address:
        image = f"http://{address}/v2/shop"
        blobs = {name: _push(user, image, name) for name in ("index.html", "large.bin")}
        config, *layers = blobs.values()
        manifest = json.dumps({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": layers})
        user.ask("PUT", f"{image}/manifests/latest", manifest.encode(), kind)
        assert user.ask("GET", f"{image}/manifests/latest", kind=kind)[1].decode() == manifest
        for name, blob in blobs.items():
            user.compare_at(f"{image}/blobs/{blob['digest']}", name)
        user.ask("DELETE", f"{image}/manifests/sha256:{sha256(manifest.encode())}")
        user.tool("docker-registry")("garbage-collect", "registry.yml")
        with pytest.raises(HTTPError, match="404") as gone:
            user.ask("GET", f"{image}/blobs/{layers[0]['digest']}")
        gone.value.close()


def _push(user: User, image: str, name: str) -> dict[str, object]:
    """In several requests, at each of which the registry looks for its upload again. The descriptor."""
    content = (user.files / name).read_bytes()
    digest = f"sha256:{sha256(content)}"
    headers, _ = user.ask("POST", f"{image}/blobs/uploads/")
    for start in range(0, len(content), 4 * MIB):
        headers, _ = user.ask("PATCH", headers["Location"], content[start : start + 4 * MIB])
    user.ask("PUT", f"{headers['Location']}&digest={digest}")
    return {"mediaType": "application/octet-stream", "size": len(content), "digest": digest}
