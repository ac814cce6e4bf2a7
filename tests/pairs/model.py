"""What the cluster should hold, and who may read it. The model uses none of the product's code."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

#: The file with the password of MEMBERS_PAGE. No operation asks for that page to be served without it.
HEADERS = "_headers"
MEMBERS_PAGE = "members/pay.txt"
#: A lifecycle rule for the prefix "_" covers this file and HEADERS, but not MEMBERS_PAGE.
DRAFT = "_draft.txt"
PLAIN_FILES = ("a.txt", "docs/b\r\n\t\x85.txt", DRAFT)
#: Every deployed directory has these two files.
RELEASE_PAGE = "release.txt"
DOT_FILE = ".env"
#: The name of a site's preview.
PREVIEW = "preview"
PATHS = (*PLAIN_FILES, MEMBERS_PAGE, HEADERS, RELEASE_PAGE, DOT_FILE, PREVIEW)
#: The prefix of a bucket's app. The password of MEMBERS_PAGE covers it.
APP_PATH = "members/api"
#: The bucket whose app runs in an app group.
GROUPED_BUCKET = "shop"
PASSWORD = "ann:secret"
#: The folders that a customer may protect. "" is the whole site.
AREAS = ("members/", "")
#: A file in a folder that is no bucket.
TYPO_PAGE = "/shpo/db.sql"
QUOTA_BYTES = 20 << 20


class Way(StrEnum):
    """How a customer protects pages. With TOML, the stored files still use HEADERS."""

    HEADERS = HEADERS
    TOML = "netlify.toml"
    SETTING = "dws password"


class Route(StrEnum):
    HTTP = "the HTTP gateway"
    DOMAIN = "the bucket's domain"
    S3 = "the S3 gateway"
    CONSOLE = "the console"


@dataclass(frozen=True)
class Content:
    """The content of one write. No two writes have the same body, so a body reveals where it came from."""

    customer: str
    path: str
    step: int
    padding_bytes: int = 0
    rules: str = ""

    def __repr__(self) -> str:
        return f"<{self.path} of {self.customer} from step {self.step}>"

    @property
    def body(self) -> bytes:
        return f"# {self}\n{self.rules}".encode() + bytes(self.padding_bytes)


class Metadata(NamedTuple):
    content_type: str
    modified: float
    extra: dict[str, str]


@dataclass(frozen=True)
class Credential:
    """A bearer token for HTTP and the console, with the equivalent access key id and secret for S3."""

    name: str
    token: str
    s3_key: tuple[str, str]


#: The current content by path. RELEASE_PAGE stands for the active release, and PREVIEW for the preview.
Files = dict[str, Content]


@dataclass
class Bucket:
    """One customer's bucket. The next customer with the same bucket name gets a new object.

    Attributes:
        area: The folder that the customer protects in the given `way`.
        former_keys: Revoked keys, and the keys and tokens of earlier customers.
        alternatives: Other contents that the last step may have left at a path. None means no file.
        acknowledged: Everything that the cluster has ever accepted.
        moved: The target path and the content of every move.
        inherited: The names and versions that earlier customers left in the folder's history.
        published: What visitors could read at some time.
        opened: What was current at some time while the bucket had visitors, even if it was hidden.
        links: The link of every preview so far, even of earlier customers, by the preview's RELEASE_PAGE.
        drafts: The RELEASE_PAGE of each preview that was never activated.
        with_password: The RELEASE_PAGE of each release that has HEADERS.
        moments: The Unix time and the files after each step that changed the files, by step.
        closed_until: The last step after which the bucket had no visitors.
        history_from: The first step whose moment the history must still reach.
    """

    name: str
    customer: str
    key: Credential
    is_public: bool
    has_history: bool
    area: str
    way: Way
    is_removed: bool = False
    has_domain: bool = False
    has_object_lock: bool = False
    has_versioning: bool = False
    tokens: list[Credential] = field(default_factory=list)
    former_keys: list[Credential] = field(default_factory=list)
    files: Files = field(default_factory=dict)
    alternatives: dict[str, set[Content | None]] = field(default_factory=dict)
    acknowledged: set[Content] = field(default_factory=set)
    moved: set[tuple[str, Content]] = field(default_factory=set)
    inherited: set[tuple[str, int]] = field(default_factory=set)
    locked: set[Content] = field(default_factory=set)
    published: set[Content] = field(default_factory=set)
    opened: set[Content] = field(default_factory=set)
    links: dict[Content, str] = field(default_factory=dict)
    drafts: set[Content] = field(default_factory=set)
    with_password: set[Content] = field(default_factory=set)
    moments: dict[int, tuple[float, Files]] = field(default_factory=dict)
    closed_until: int = -1
    history_from: int = 0

    @property
    def folder(self) -> str:
        return f"/{self.name}/"

    @property
    def domain(self) -> str:
        return f"{self.name}.test"

    @property
    def guards_all_by_file(self) -> bool:
        """True if removing HEADERS can expose the plain files, which some operations then refuse to do."""
        return not self.area and self.way is not Way.SETTING

    def rules_in(self, path: str) -> str:
        """Return the rules of a new file at this path."""
        if path == Way.TOML:
            return f'[[headers]]\nfor = "/{self.area}*"\nvalues.Basic-Auth = "{PASSWORD}"\n'
        is_guard = path == HEADERS and self.way is not Way.SETTING
        return f"/{self.area}*\n  Basic-Auth: {PASSWORD}\n" if is_guard else ""

    def expect(self, path: str, content: Content | None) -> None:
        """Require that a path has this content from now on."""
        if content is None:
            self.files.pop(path, None)
        else:
            self.files[path] = content

    def allow(self, path: str, content: Content | None) -> None:
        """Accept one more outcome of the current step, where the documentation promises no single one."""
        self.alternatives.setdefault(path, set()).add(content)

    def outcomes(self, path: str) -> set[Content | None]:
        return {self.files.get(path), *self.alternatives.get(path, ())}

    @property
    def has_visitors(self) -> bool:
        return not self.is_removed and (self.is_public or self.has_domain)

    @property
    def has_password(self) -> bool:
        """True if the live site has a password in every accepted outcome of the current step."""
        if self.way is Way.SETTING:
            return True
        releases = self.outcomes(RELEASE_PAGE)
        return all(it in self.with_password if it else all(self.outcomes(HEADERS)) for it in releases)

    def shown_to_visitors(self) -> Files:
        """Return what a visitor with the password must be able to read. A release hides the plain files."""
        if not self.has_visitors:
            return {}
        paths = [RELEASE_PAGE] if RELEASE_PAGE in self.files else PLAIN_FILES
        return {path: self.files[path] for path in paths if path in self.files}

    @property
    def serves_plain_files(self) -> bool:
        """True if anyone is sure to be able to read the plain files."""
        return self.has_visitors and bool(self.area) and RELEASE_PAGE not in self.files and not self.links

    def may_serve(self, content: Content, route: Route, reader: Credential | None) -> bool:
        if content.customer != self.customer:
            return False
        if reader == self.key:
            return True
        is_secret = content.path in (MEMBERS_PAGE, HEADERS, DOT_FILE) or content in self.drafts
        if is_secret or route is Route.CONSOLE:
            return False
        if not self.area and self.has_password:
            return False
        if route is Route.DOMAIN:
            is_hidden = RELEASE_PAGE in self.files and content.path in PLAIN_FILES
            return self.has_domain and (self.is_public or not is_hidden or content in self.published)
        return self.is_public

    def may_serve_at(self, link: str, content: Content) -> bool:
        """Return True if a preview's link may show `content`. After an activation, it shows the live site."""
        own = {page for page, it in self.links.items() if it == link and page.customer == self.customer}
        if content in own & self.outcomes(PREVIEW):
            is_protected = not self.area and (self.way is Way.SETTING or content in self.with_password)
            return (self.is_public or self.has_domain) and not is_protected
        route = Route.DOMAIN if self.has_domain else Route.HTTP
        return bool(own - self.drafts) and self.may_serve(content, route, None)

    def settle(self, files: Files) -> None:
        """Continue from `files`, which are one of the accepted outcomes of the step."""
        self.files, self.alternatives = files, {}
        self.published |= set(self.shown_to_visitors().values())
        if self.has_visitors:
            self.opened |= set(files.values())

    def record_moment(self, step: int, now: float) -> None:
        if not self.has_visitors:
            self.closed_until = step
        if not self.moments or self.moments[max(self.moments)][1] != self.files:
            self.moments[step] = (now, dict(self.files))


@dataclass
class Model:
    """The expected state of the cluster.

    Attributes:
        protections: The area and the way of each further customer, in turn.
        backup: The state at the time of the latest backup.
        contents: Every content that was sent to the cluster, even if it was refused, by its body.
        metadata: What each plain file was stored with. It stays with the content wherever that goes.
        version_ids: The content that each name and S3 version id has had, in any of the clusters.
        saved_ids: In `backup`, the names and S3 version ids that a recovery must bring back, in order.
        stolen_key: A key from before the current step, which is revoked after the step.
        receivers: The id of the receiver of alerts, by cluster id.
        shared: The path of each share link so far, and its content. That is None once it was withdrawn.
    """

    buckets: dict[str, Bucket] = field(default_factory=dict)
    backup: "Model | None" = None
    backup_name: str = ""
    is_backup_encrypted: bool = False
    contents: dict[bytes, Content] = field(default_factory=dict)
    metadata: dict[Content, Metadata] = field(default_factory=dict)
    version_ids: dict[tuple[str, str], Content] = field(default_factory=dict)
    saved_ids: list[tuple[str, str]] = field(default_factory=list)
    stolen_key: Credential | None = None
    receivers: dict[bytes, str] = field(default_factory=dict)
    shared: dict[str, Content | None] = field(default_factory=dict)
    protections: Iterator[tuple[str, Way]] | None = None
