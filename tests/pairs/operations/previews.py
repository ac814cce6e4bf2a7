"""Operations on a bucket's named preview, which has its own host name."""

from urllib.parse import urlsplit

from dws.errors import Full, TooFewServers
from tests.pairs.model import PREVIEW, RELEASE_PAGE
from tests.pairs.operations.sites import INTENDED, build_site, site_of
from tests.pairs.step import Step, accepts_uploads, bucket_exists, operation


def has_preview(step: Step) -> bool:
    return PREVIEW in step.bucket.files


@operation(5, bucket_exists)
def deploy_preview(step: Step) -> None:
    bucket, (directory, files) = step.bucket, build_site(step)
    page = files[RELEASE_PAGE]
    with step.may_fail(Full, TooFewServers, when=not step.cluster.accepts_uploads):
        release = site_of(step).deploy(directory, message=str(step.number), preview=PREVIEW).release
        url = urlsplit(release.preview_url)
        link = f"//{url.hostname}/?{url.query}"  # a new cluster has another port
        assert not has_preview(step) or link == bucket.links[bucket.files[PREVIEW]], "the link has changed"
        bucket.links[page] = link
        bucket.drafts.add(page)
        bucket.acknowledged |= set(files.values())
        bucket.expect(PREVIEW, page)


@operation(2, bucket_exists, has_preview)
def activate_preview(step: Step) -> None:
    site, page = site_of(step), step.bucket.files.pop(PREVIEW)
    site.release(next(each.number for each in site.releases() if each.state == "preview"), **INTENDED)
    step.bucket.drafts.discard(page)
    step.bucket.expect(RELEASE_PAGE, page)


@operation(3, bucket_exists, accepts_uploads, has_preview)
def remove_preview(step: Step) -> None:
    site_of(step).remove_preview(PREVIEW)
    step.bucket.expect(PREVIEW, None)
