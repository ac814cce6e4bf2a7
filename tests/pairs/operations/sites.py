"""Operations on a bucket's releases, its domain, its app and its proxy."""

from pathlib import Path

import dws
from dws.errors import Full, Refused, TooFewServers
from tests.access.upstream import BACKEND
from tests.pairs.model import (
    APP_PATH,
    AREAS,
    DOT_FILE,
    HEADERS,
    MEMBERS_PAGE,
    QUOTA_BYTES,
    RELEASE_PAGE,
    Content,
    Files,
    Way,
)
from tests.pairs.readers import REFUSALS, answer_to, visit
from tests.pairs.step import Step, accepts_uploads, bucket_exists, operation
from tests.support.waiting import until

#: The first batch of a deploy holds only one file of this size.
IMAGE_BYTES = 200_000
#: A new release may lack the password or the edits of the active one, which the model expects.
INTENDED = {"allow_public": True, "allow_losses": True}


def site_of(step: Step) -> dws.Site:
    return dws.Site(step.cluster.admin, step.bucket.folder)


def build_site(step: Step) -> tuple[Path, Files]:
    """Write a directory to deploy, and return it with its contents."""
    directory = step.cluster.directory / f"site-{step.number}"
    # A deploy without the netlify.toml of the active release is refused.
    guard = Way.TOML if step.bucket.way is Way.TOML else step.pick("password", (None, HEADERS))
    paths = [RELEASE_PAGE, DOT_FILE, *([guard, MEMBERS_PAGE] if guard else [])]
    files = {path: step.new_content(path) for path in paths}
    for path, content in files.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(content.body)
    if guard:
        step.bucket.with_password.add(files[RELEASE_PAGE])
    return directory, files


def earlier_releases(step: Step) -> dict[int, int]:
    """Return the numbers of the replaced releases by the step that deployed them, which is their message."""
    releases = site_of(step).releases()
    return {int(each.message): each.number for each in releases if each.state == "earlier" and each.message}


@operation(6, bucket_exists)
def deploy(step: Step) -> None:
    bucket, (directory, files) = step.bucket, build_site(step)
    adds_domain = step.cluster.accepts_uploads and not bucket.has_domain and step.flip("domain")
    releases = site_of(step).releases()
    options = {"domains": [bucket.domain] * adds_domain, **INTENDED}
    changes = site_of(step).deploy(directory, dry_run=True, **options).changes
    assert f"/{RELEASE_PAGE}" in changes.added + changes.changed and site_of(step).releases() == releases
    with step.may_fail(Full, TooFewServers, when=not step.cluster.accepts_uploads):
        site_of(step).deploy(directory, message=str(step.number), **options)
        bucket.acknowledged |= set(files.values())
        bucket.expect(RELEASE_PAGE, files[RELEASE_PAGE])
        bucket.has_domain |= adds_domain


@operation(5, bucket_exists, lambda step: RELEASE_PAGE in step.bucket.files)
def edit(step: Step) -> None:
    """Replace one file of the active release. Its other files stay, with their password."""
    site, content = site_of(step), step.new_content(RELEASE_PAGE)
    paths = {file.path for file in site.files()}
    if step.bucket.has_password:
        step.bucket.with_password.add(content)
    with step.may_fail(Full, TooFewServers, when=not step.cluster.accepts_uploads):
        site.edit({f"/{RELEASE_PAGE}": content.body}, message=str(step.number))
        step.bucket.acknowledged.add(content)
        step.bucket.expect(RELEASE_PAGE, content)
    assert {file.path for file in site.files()} == paths


@operation(2, bucket_exists, accepts_uploads)
def deploy_over_quota(step: Step) -> None:
    """Leave room for only one of three images, so that the deploy is refused after it has stored files."""
    admin, name, (directory, _) = step.cluster.admin, step.bucket.name, build_site(step)
    for path in ("1.jpg", "2.jpg", "3.jpg"):
        (directory / path).write_bytes(step.new_content(path, IMAGE_BYTES).body)
    admin.set_bucket(name, quota_bytes=admin.bucket(name).size_bytes + IMAGE_BYTES * 3 // 2)
    with step.may_fail(Full, when=True):
        site_of(step).deploy(directory, message=str(step.number))
        raise AssertionError("a deploy exceeded the quota")
    admin.set_bucket(name, quota_bytes=QUOTA_BYTES)


@operation(5, bucket_exists, earlier_releases)
def rollback(step: Step) -> None:
    releases = earlier_releases(step)
    to_step = step.pick("to_step", sorted(releases))
    had_password = step.bucket.has_password
    # Copying the live passwords into the release takes space.
    with step.may_fail(Refused, when=not step.cluster.accepts_uploads):
        change = site_of(step).rollback(releases[to_step])
        step.bucket.expect(RELEASE_PAGE, Content(step.bucket.customer, RELEASE_PAGE, to_step))
        if step.flip("withdraw"):
            assert site_of(step).withdraw().shown == change.shown
    assert not had_password or is_refused(step, MEMBERS_PAGE), "the rollback has removed the password"


@operation(0.7, bucket_exists, earlier_releases)
def prune_releases(step: Step) -> None:
    step.cluster.command("bucket", "prune-releases", step.bucket.name, "--yes")
    assert not earlier_releases(step)


def is_refused(step: Step, path: str) -> bool:
    return answer_to(lambda: visit(step.cluster, step.bucket, path, is_anonymous=True)).status in REFUSALS


@operation(3, bucket_exists, lambda step: step.bucket.has_visitors)
def set_and_remove_password(step: Step) -> None:
    """A password takes effect at once, even on full disks. Its removal leaves other protection in place."""
    area = step.pick("area", AREAS)
    # A rule file may have a password for a narrower path, and visitors then need both.
    step.cluster.admin.set_password(step.bucket.folder + area, "guest", "welcome", allow_losses=True)
    assert is_refused(step, area + RELEASE_PAGE), "the password has no effect"
    step.cluster.admin.remove_password(step.bucket.folder + area, "guest", **INTENDED)


@operation(2, bucket_exists, accepts_uploads, lambda step: RELEASE_PAGE in step.bucket.files)
def add_and_withdraw_file(step: Step) -> None:
    """A file that an edit removes or renames is gone at once, although an earlier release has it."""
    site, content = site_of(step), step.new_content("offer.pdf")
    path, message = f"/{content.path}", str(step.bucket.files[RELEASE_PAGE].step)
    site.edit({path: content.body}, message=message)
    step.bucket.acknowledged.add(content)
    site.edit(
        **step.pick("edit", ({"remove": [path]}, {"rename": {path: f"/{step.number}"}})), message=message
    )
    assert answer_to(lambda: visit(step.cluster, step.bucket, content.path)).body != content.body


@operation(2, bucket_exists, accepts_uploads, lambda step: not step.bucket.has_domain)
def add_domain(step: Step) -> None:
    step.cluster.admin.add_domain(step.bucket.domain, to=step.bucket.folder, allow_public=True)
    step.bucket.has_domain = True


@operation(1, accepts_uploads, lambda step: step.bucket.has_domain)
def choose_certificate(step: Step) -> None:
    """The choice of plain HTTP and a DNS provider change nothing about who can read a domain."""
    admin, domain = step.cluster.admin, step.bucket.domain
    chosen = "off" if step.flip("off") else ""
    assert admin.set_domain(domain, certificate=chosen).certificate == chosen
    admin.add_dns_provider(domain, "rfc2136", {"server": "127.0.0.1", "key_name": "dws", "secret": "AA=="})
    assert domain in [it.domain for it in admin.dns_providers()]


@operation(1, lambda step: step.bucket.has_domain)
def remove_domain(step: Step) -> None:
    step.cluster.admin.remove_domain(step.bucket.domain)
    step.bucket.has_domain = False


@operation(3, bucket_exists, accepts_uploads, lambda step: not step.cluster.has_app(step.bucket_name))
def start_app(step: Step) -> None:
    step.cluster.start_app(step.bucket_name)
    until(lambda: visit(step.cluster, step.bucket, APP_PATH).body.startswith(BACKEND), "the app to answer")


@operation(2, bucket_exists, accepts_uploads, lambda step: step.bucket.has_domain)
def add_and_remove_proxy(step: Step) -> None:
    """A domain's proxy hides the stored files below its path at once, and has the site's password."""
    cluster, bucket = step.cluster, step.bucket
    name = f"{bucket.domain}/{MEMBERS_PAGE.rpartition('/')[0]}"
    cluster.admin.add_proxy(name, [cluster.upstream])
    assert answer_to(lambda: visit(cluster, bucket, MEMBERS_PAGE)).body.startswith(BACKEND)
    assert not bucket.has_password or is_refused(step, MEMBERS_PAGE), "the proxy bypasses the password"
    cluster.admin.remove_proxy(name)


@operation(2, bucket_exists, accepts_uploads)
def apply_export(step: Step) -> None:
    """In any state, applying an export only marks the records. Later steps then change declared records."""
    admin, path = step.cluster.admin, step.cluster.directory / "declared.toml"
    path.write_text((exported := dws.export(admin)) + '[domains."new.test"]\nrules = [{ respond = 204 }]')
    changes = dws.apply(admin, path, env={}).changes
    assert [(it.action, it.name) for it in changes if it.action != "mark"] == [("add", "new.test")]
    path.write_text(exported)
    assert [it.action for it in dws.apply(admin, path, env={}, prune=True).changes] == ["remove"]
    assert dws.export(admin) == exported
