"""What a change could do that its author did not intend, and the one decision whether it may go on.

A review returns hazards, and changes nothing. `require_accepted` raises unless the caller has accepted each
of them. The command line, Python, the HTTP routes and the console only present that result.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple, TypeVar
from urllib.parse import urlencode

from dws.errors import ErrorReason, Refused
from dws.primitives.plurals import names_text

ALLOW_PUBLIC: Final = "allow_public"
#: This option accepts a loss or an outage.
ALLOW_LOSSES: Final = "allow_losses"
#: This option takes paths, and accepts only the hazards of those files.
ALLOW_SECRET: Final = "allow_secret"
NAMED_MAX: Final = 3
_DESCRIBED_MAX: Final = 5
_SENT_NAMES_MAX: Final = 10_000

#: Receives a sentence for each hazard, and returns True if a person accepts them all.
Confirm = Callable[[list[str]], bool]
_Result = TypeVar("_Result")


class Hazard(NamedTuple):
    """One harm that a change would do.

    Attributes:
        reason: The kind of harm: EXPOSURE, SECRET, OUTAGE, LOSS or NO_EFFECT.
        text: What would happen, such as "this would publish private keys".
        names: The files, folders or domains that it concerns.
        remedy: How to make the change without the harm.
        option: The option that accepts the harm, as Python spells it, or "" if none does.
    """

    reason: ErrorReason
    text: str
    names: Sequence[str] = ()
    remedy: str = ""
    option: str = ""

    def document(self) -> dict[str, object]:
        return self._asdict() | {"names": self.names[:_SENT_NAMES_MAX]}


class Consent(NamedTuple):
    """The options that a caller has given, and the paths that it gave to ALLOW_SECRET."""

    options: frozenset[str] = frozenset()
    secrets: frozenset[str] = frozenset()

    @classmethod
    def of(cls, allow_secret: Iterable[str] = (), **options: bool) -> "Consent":
        return cls(frozenset(name for name, is_given in options.items() if is_given), frozenset(allow_secret))

    def within(self, folder: str) -> "Consent":
        """Return this consent with the names of its secret files, both in full and relative to a folder."""
        folder = folder.rstrip("/") + "/"
        names = self.secrets | {folder + it.removeprefix("./").removeprefix("/") for it in self.secrets}
        return self._replace(secrets=names | {it.removeprefix(folder) for it in names})

    def including(self, hazards: Collection[Hazard]) -> "Consent":
        """Return this consent together with that to some hazards, after a person has agreed to them."""
        secrets = (name for it in hazards if it.option == ALLOW_SECRET for name in it.names)
        return Consent(self.options.union(it.option for it in hazards), self.secrets.union(secrets))


NO_CONSENT: Final = Consent()


class Unsafe(Refused):
    """A change was refused because it would expose, destroy or miss something. Nothing was changed.

    `hazards` lists what the change would do, and `reason` is that of the first one.
    """

    def __init__(self, hazards: Sequence[Hazard]) -> None:
        super().__init__(describe(hazards, _as_argument), reason=hazards[0].reason)
        self.hazards = hazards

    def document(self) -> dict[str, object]:
        """Return the JSON body of an HTTP response.

        :meta private:
        """
        return {
            "error": describe(self.hazards, _as_parameters), "reason": self.reason,
            "option": self.hazards[0].option or None, "hazards": [it.document() for it in self.hazards],
        }  # fmt: skip


def exposure(text: str, remedy: str, names: Sequence[str] = ()) -> Hazard:
    """Return a hazard that gives content more readers, and that ALLOW_PUBLIC accepts."""
    return Hazard(ErrorReason.EXPOSURE, text, names, remedy, ALLOW_PUBLIC)


def unaccepted(hazards: Iterable[Hazard], consent: Consent) -> list[Hazard]:
    """Return the hazards, or the parts of them, that a consent does not cover."""
    left = []
    for hazard in hazards:
        if hazard.option == ALLOW_SECRET:
            if names := [it for it in hazard.names if it not in consent.secrets]:
                left.append(hazard._replace(names=names))
        elif not hazard.option or hazard.option not in consent.options:
            left.append(hazard)
    return left


def require_accepted(hazards: Iterable[Hazard], consent: Consent) -> None:
    """Raise Unsafe unless a consent covers every hazard."""
    if left := unaccepted(hazards, consent):
        raise Unsafe(left)


def confirming(change: Callable[[Consent], _Result], consent: Consent, confirm: Confirm | None) -> _Result:
    """Make a change. If it raises Unsafe and `confirm` accepts the hazards, repeat it with that consent."""
    while True:
        try:
            return change(consent)
        except Unsafe as error:
            wider = consent.including(error.hazards)
            can_be_accepted = wider != consent and all(it.option for it in error.hazards)
            if not (confirm and can_be_accepted and confirm([describe([it]) for it in error.hazards])):
                raise
            consent = wider


def describe(hazards: Sequence[Hazard], spell: Callable[[Hazard], str] | None = None) -> str:
    """Return a message about hazards. `spell` writes a hazard's option as the caller would give it."""
    sentences = []
    for hazard in hazards[:_DESCRIBED_MAX]:
        names = names_text(hazard.names, NAMED_MAX)
        ways = (hazard.remedy, f"pass {spell(hazard)}" if spell and hazard.option else "")
        start = f"{hazard.text}: {names}" if names else hazard.text
        sentences.append("; ".join(filter(None, (start, ", or ".join(filter(None, ways))))))
    return ". Also, ".join(sentences)


def _as_parameters(hazard: Hazard) -> str:
    values = hazard.names[:NAMED_MAX] if hazard.option == ALLOW_SECRET else ["true"]
    return urlencode({hazard.option: values}, doseq=True, safe="/")


def _as_argument(hazard: Hazard) -> str:
    return f"{hazard.option}={list(hazard.names[:NAMED_MAX]) if hazard.option == ALLOW_SECRET else True}"
