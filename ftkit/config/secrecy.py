"""Recognize secrets by their names and shapes. All that ftkit shows or stores of a command follows this list.

Some names can only mean a credential, such as `hub_token`. Others may mean one, such as `eos_token`. The
values of both kinds are never shown, and never get a fast hash.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from ftkit.core.experiment import hardened, short_hash, slow_hash

_CERTAIN = "passw(?:or)?d|passphrase|secret|credentials?"
_OWNERS = "api|access|auth|bearer|private|secret|session|hf|hub|wandb"
"""The words after which "token" and "key" can only mean a credential."""
_LONG = f"{_CERTAIN}|secrets|token|signature|authorization|bearer|cookie|pwd"
_SHORT = "key|pass|sig|auth"
"""These count only as words of their own, unlike in "monkey" or "sigma"."""
_CREDENTIAL = re.compile(rf"(?i)(?:{_CERTAIN}|(?<![a-z])(?:{_OWNERS})[-_.]?(?:token|key)(?:[-_]id)?)$")
# A flag such as --etcd-user takes `user:password`.
_SECRET = re.compile(
    rf"(?i)(?:{_LONG}|(?:(?<![a-z])|{_OWNERS})(?:{_SHORT})|(?-i:Key|Pass)|-\w{{0,80}}user)(?![a-z])"
)
_ASSIGNED = (
    rf"(?i)((?:{_LONG}|(?:[-_.]|{_OWNERS})(?:{_SHORT}))['\"]?\s*[=:]\s*)(?:'[^']*'|\"[^\"]*\"|[^\s,;]+)"
)
"""A value after a secret's name. In a sentence, a bare "key" or "pass" usually means something else."""
_LOGIN = re.compile(r":[^\s@]{1,1000}@")
_SHAPES = (
    r"(?<=://)[^\s'\"]*(?=@)",
    r"(?<=[\w/]\?)\w[\w-]*=[^\s'\"]*",  # the query of a URL
    r"(?i)(?<=\bbearer )\S+|(?<=\bbasic )[\w+/]{8,}=*",
    r"\b(?:hf_|sk-|gh[pousr]_|xox[a-z]-|AKIA|ASIA|AIza|eyJ)[\w.-]{12,}",
    r"\b[0-9a-fA-F]{32,}\b",
    r"(?<![\w+])(?=[\w+]*\d)(?=[\w+]*[a-z])(?=[\w+]*[A-Z])[A-Za-z0-9+]{24,}=*",
    r"(?s)-----BEGIN .*",
)


def is_credential(name: str) -> bool:
    """Return whether the value of a variable, a flag or a key with this name can only be a credential."""
    return _CREDENTIAL.search(name) is not None


def names_secret(name: str) -> bool:
    """Return whether the name of a variable, a flag or a key suggests that its value is a secret."""
    return _SECRET.search(name) is not None or is_credential(name)


def may_hold_secret(text: str) -> bool:
    """Return whether a text contains a secret's name, or a login as in `user:password@host`."""
    return names_secret(text) or _LOGIN.search(text) is not None


def mask(text: str) -> str:
    """Put asterisks in place of whatever has the shape of a credential, or is assigned to a secret's name."""
    for shape in _SHAPES:
        text = re.sub(shape, "***", text)
    return re.sub(_ASSIGNED, r"\1***", text)


def without_password(text: str) -> str:
    """Replace the credentials in a URL with asterisks, so that the URL can be shown in a message.

    This hides the user and password before the `@`. It also hides query values such as `token=...`. The URL
    does not need a scheme.
    """
    text = re.sub(r"(?s)\A(\w+://)?.*@", r"\1***@", text)
    return re.sub(rf"(?is)((?:{_LONG}|{_SHORT}|user)\w*=).*", r"\1***", text)


def without_renewable(text: str) -> str:
    """Remove the password, the token and the signature from each URL, and keep the rest."""
    text = re.sub(r"(://[^\s/:@]*:)[^\s/]*@", r"\1@", text)
    return re.sub(
        r"([?&]([\w.-]+)=)[^\s&#]*",
        lambda found: found[1] if _is_renewable(found[2]) else found[0],
        text,
    )


def _is_renewable(parameter: str) -> bool:
    return is_credential(parameter) or parameter.lower().endswith(("token", "sig", "signature"))


def attach_secrets(words: Iterable[str], separator: str = "=") -> list[str]:
    """Join each secret's flag with the word after it, which may itself look like `name=value`."""
    joined = [""]
    for word in words:
        if re.fullmatch(r"--?[\w.-]+", joined[-1]) and names_secret(joined[-1]) and word[:2] != "--":
            joined[-1] += separator + word
        else:
            joined.append(word)
    return joined[1:]


def without_secrets(words: Iterable[str]) -> str:
    """Format a command line for a message, and mask the passwords and tokens in it."""
    return " ".join(map(_shown, attach_secrets(words, " ")))


def _shown(word: str) -> str:
    for assignment in re.finditer(r"(?<![\w.-])([\w.-]+)(?:['\"]?\s*[=:]| )", word):
        if names_secret(assignment[1]):  # The value may reach to the end of the word.
            word = word[: assignment.end()] + "***"
            break
    return mask(re.sub(r"(?s)\A([-+~\w.]+=)?(\w+://)?[^:]*(?(2)|:).*@", r"\1\2***@", word))


def stored_hash(name: str, value: object) -> str:
    """Return the hash that stands for a named value in etcd. It is slow for what may be a secret."""
    text = repr(value)
    return slow_hash(name, text) if names_secret(name) or may_hold_secret(text) else short_hash(value)


def file_hash(path: str, size: int, content: bytes) -> str:
    """Return the hash that stands for a file. It is slow for a configuration that seems to hold a secret."""
    fast = short_hash((size, content))
    text = "" if path.endswith(".py") else content.decode(errors="replace")
    return hardened(fast) if re.search(_ASSIGNED, text) or _LOGIN.search(text) else fast
