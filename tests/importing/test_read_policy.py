"""An imported policy keeps what dws can apply, names the rest, and is never wider than the source's."""

import json
from fnmatch import fnmatchcase
from itertools import product
from random import Random

import pytest

from dws.access.visibility import stored_visibility
from dws.importing.source_settings import read_policy
from dws.tenancy.records import Bucket
from dws.web.s3.wire.policy_documents import ARN, GET, LIST, LOCATE, parse_policy

KEYS = [
    "".join(it) for size in range(1, 5) for it in product("ab/", repeat=size) if "/" not in (it[0], it[-1])
]
OVER_TLS = {"Bool": {"aws:SecureTransport": "true"}}


def statement(actions, resources, **fields):
    resources = [ARN + it for it in resources.split()]
    return {"Effect": "Allow", "Principal": "*", "Action": actions.split(), "Resource": resources} | fields


def imported(statements):
    return read_policy(json.dumps({"Statement": statements}).encode(), "b")


@pytest.mark.parametrize(
    ("statements", "access", "named"),
    [
        ([statement(f"{LOCATE} {LIST}", "b"), statement(GET, "b/*")], "public: *; listable: *", ""),
        ([statement(GET, "b/a b/*/p/*")], "public: a, */p/*", ""),
        ([statement(f"{GET} s3:PutObject", "b/*")], "public: *", "s3:PutObject"),
        ([statement("s3:*", "*")], "public: *; listable: *", "s3:*"),
        ([statement(GET, "b/a? b/c")], "public: c", "b/a?"),
        ([statement(GET, "b/*", Condition=OVER_TLS)], "no public access", "Condition"),
        ([statement(GET, "b/a/* b/c/*"), statement(GET, "b/a/x", Effect="Deny")], "public: c/*", "'a/*'"),
        (
            [statement(GET, "b/a"), statement(GET, "b/${aws:Referer}", Effect="Deny")],
            "no public access",
            "'a'",
        ),
        ([statement(GET, "b/*"), statement("s3:PutObject", "b/*", Effect="Deny")], "public: *", "Deny"),
    ],
)
def test_import_keeps_the_supported_grants_and_names_the_others(statements, access, named):
    policy = imported(statements)
    assert str(policy.access) == access
    assert [named in it.reason for it in policy.omissions] == [True] * bool(named)


@pytest.mark.parametrize("document", [b"{", b"[]", b"{}", b'{"Statement": [1]}', b"\xff"])
def test_unreadable_policy_opens_nothing_and_is_named(document):
    policy = read_policy(document, "b")
    assert policy.omissions and not any(policy.access)


def random_statement(random):
    actions = random.sample([GET, GET, LIST, "s3:Get*", "s3:*", "s3:PutObject", f"{GET}Version"], 2)
    keys = ("b/" + "".join(random.choices("aabb/**?", k=random.randint(1, 3))) for _ in range(6))
    resources = random.sample(["b", "b*", *keys], 2)
    made = statement(" ".join(actions), " ".join(resources), Effect=random.choice(["Allow", "Allow", "Deny"]))
    for name in ("Action", "Resource", "Principal"):
        if random.random() < 0.07:
            made[f"Not{name}"] = made.pop(name)
    return made | ({"Condition": OVER_TLS} if random.random() < 0.1 else {})


def source_allows(statements, action, resource):
    """A model of MinIO. Return True if a visitor is allowed both with and without TLS."""

    def covers(fields, name, value):
        patterns = fields.get(name) or fields[f"Not{name}"]
        return any(fnmatchcase(value, it.removesuffix("Version")) for it in patterns) == (name in fields)

    request = {"Action": action, "Resource": ARN + resource, "Principal": ""}
    matching = [it for it in statements if all(covers(it, *field) for field in request.items())]
    return all(it["Effect"] == "Allow" for it in matching) and any("Condition" not in it for it in matching)


def test_imported_policy_is_never_wider_and_is_exact_unless_it_names_an_omission(seed):
    random = Random(seed)
    for _ in range(600):
        statements = [random_statement(random) for _ in range(random.randint(1, 3))]
        access, text, omissions = imported(statements)
        buckets = {"b": access.applied_to(Bucket("b"), text)}
        ours = {(GET, f"b/{key}"): stored_visibility(buckets, f"/b/{key}").is_open for key in KEYS}
        for request, is_open in (ours | {(LIST, "b"): bool(access.listable)}).items():
            if is_open or not omissions:
                assert is_open == source_allows(statements, *request), (statements, request)
        assert not any(access) or parse_policy(text.encode(), "b")[0] == access
