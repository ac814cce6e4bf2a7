"""The decision whether a change may go on, its messages, and the question at a terminal."""

import click
import pytest

from dws.access.password_lines import ineffective_passwords
from dws.cli import exits, prompts
from dws.errors import ErrorReason
from dws.hazards import (
    ALLOW_LOSSES,
    ALLOW_PUBLIC,
    ALLOW_SECRET,
    Consent,
    Hazard,
    Unsafe,
    require_accepted,
    unaccepted,
)

OPENS = Hazard(ErrorReason.EXPOSURE, "this opens", ["/a/"], "keep the rule", ALLOW_PUBLIC)
LOSES = Hazard(ErrorReason.LOSS, "this loses", option=ALLOW_LOSSES)
KEYS = Hazard(ErrorReason.SECRET, "this publishes", ["a b", "c", "d", "e"], option=ALLOW_SECRET)
NEVER = Hazard(ErrorReason.SECRET, "this leaks", ["token"], "leave it out")


@pytest.mark.parametrize(
    ("consent", "left"),
    [
        (Consent(), [OPENS, LOSES, KEYS, NEVER]),
        (Consent.of(allow_public=True, allow_losses=False), [LOSES, KEYS, NEVER]),
        (Consent.of(["c", "d", "token"]), [OPENS, LOSES, KEYS._replace(names=["a b", "e"]), NEVER]),
        (Consent(frozenset([ALLOW_SECRET])), [OPENS, LOSES, KEYS, NEVER]),
        (Consent().including([OPENS, LOSES, KEYS, NEVER]), [NEVER]),
    ],
)
def test_consent_covers_only_its_own_options_and_paths(consent, left):
    assert unaccepted([OPENS, LOSES, KEYS, NEVER], consent) == left


def test_refusal_spells_the_options_for_each_front_end():
    error = Unsafe([OPENS, KEYS])
    text = "this opens: /a/; keep the rule, or pass {}. Also, this publishes: a b, c, d and 1 more; pass {}"
    flags = "--allow-secret 'a b' --allow-secret c --allow-secret d"
    query = "allow_secret=a+b&allow_secret=c&allow_secret=d"
    assert str(error) == text.format("allow_public=True", "allow_secret=['a b', 'c', 'd']")
    assert exits.line_of(error) == "nothing was changed, because " + text.format("--allow-public", flags)
    document = error.document()
    assert document["error"] == text.format("allow_public=true", query)
    assert (document["reason"], document["option"], exits.code_of(error)) == ("exposure", "allow_public", 8)
    assert [Hazard(**it) for it in document["hazards"]] == [OPENS, KEYS]


@pytest.mark.parametrize(
    ("stages", "is_terminal", "may_ask", "answers", "is_made"),
    [
        ([], True, True, [], True),
        ([[OPENS]], False, True, [], False),
        ([[OPENS]], True, False, [], False),
        ([[OPENS]], True, True, [False], False),
        ([[OPENS]], True, True, [click.Abort], False),
        ([[OPENS, KEYS]], True, True, [True], True),
        ([[KEYS], [OPENS]], True, True, [True, False], False),
        ([[OPENS, NEVER]], True, True, [], False),
    ],
)
def test_only_a_yes_at_a_terminal_accepts_hazards(
    monkeypatch, stages, is_terminal, may_ask, answers, is_made
):
    made, answers = [], list(answers)

    def change(consent):
        for hazards in stages:
            require_accepted(hazards, consent)
        made.append(consent)

    def ask(question):
        if (answer := answers.pop(0)) is click.Abort:
            raise answer
        return answer

    monkeypatch.setattr(prompts, "is_interactive", lambda: is_terminal)
    monkeypatch.setattr(prompts, "ask", ask)
    try:
        prompts.with_consent(change, Consent(), may_ask=may_ask)
    except Unsafe:
        assert not is_made
    assert (len(made), answers) == (is_made, [])


def test_yes_at_a_terminal_adds_to_the_arguments_of_a_method(monkeypatch):
    def method(name, *, allow_secret, allow_public, allow_losses):
        require_accepted([OPENS, KEYS], Consent.of(allow_secret, allow_public=allow_public))
        return name, sorted(allow_secret), allow_losses

    monkeypatch.setattr(prompts, "is_interactive", lambda: True)
    monkeypatch.setattr(prompts, "ask", lambda question: True)
    result = prompts.asking(method)("a", allow_secret=("c",), allow_public=False, allow_losses=False)
    assert result == ("a", list(KEYS.names), False)


RULE = b"/team/*\n  Basic-Auth: ann:sesame\n"
BOILERPLATE = b'<FilesMatch "\\.bak$">\n  Require all denied\n</FilesMatch>\nRewriteEngine On\n'


@pytest.mark.parametrize(
    ("files", "folders"),
    [
        ({"/s/_headers": RULE}, []),
        ({"/s/_Headers": RULE}, ["/s/"]),
        ({"/s/_headers.txt": b"/*\n  X-Frame-Options: DENY\n"}, []),
        ({"/s" + "/d" * 16 + "/_headers": RULE}, ["/s" + "/d" * 16 + "/"]),
        ({"/s/team/.htaccess": b"AuthType Basic\n require user ann\n"}, ["/s/team/"]),
        ({"/s/team/.htaccess": b"Order deny,allow\nDeny from all\n"}, ["/s/team/"]),
        ({"/s/.htaccess": b"<Files a.csv>\nRequire valid-user\n</Files>\n"}, ["/s/"]),
        ({"/s/team/.htaccess": b"Require valid-user\n", "/s/_headers": RULE}, []),
        ({"/s/empty/.htaccess": b"Require all denied\n"}, []),
        ({"/s/.htaccess": b"Require all granted\n# Require valid-user\n" + BOILERPLATE}, []),
        ({"/s/_redirects": b"/team/* /404.html 404!\nnonsense\n/x role=:r /y\n"}, []),
        ({"/s/_redirects": b"/gone/* /404.html 404 !\n"}, []),
        ({"/s/_redirects": b"/team/* /404.html 404 !\n"}, ["/s/team/a.csv"]),
        ({"/s/_redirects": b"/team/* 200! Role=staff\n/team/* /login 401\n"}, ["/s/team/a.csv"]),
        ({"/s/_redirects": b"/a /b\n" * 2000 + b"/team/:file /404.html 403!\n"}, ["/s/team/a.csv"]),
        ({"/s/_redirects.txt": b"/team/* /404.html 404!\n"}, ["/s/team/a.csv"]),
    ],
)
def test_password_file_is_a_hazard_only_if_it_leaves_its_folder_open(files, folders):
    hazards = ineffective_passwords(files, ["/s/index.html", "/s/team/a.csv"])
    assert [it.names[0] for it in hazards] == folders
