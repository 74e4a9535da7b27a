"""The fixture that registers members in this process."""

from contextlib import ExitStack

import pytest

from ftkit.keeper.membership import Membership


@pytest.fixture
def join(etcd_url, job):
    """A function like `Membership`, whose members leave when the test ends."""
    with ExitStack() as stack:
        yield lambda *given, **named: stack.enter_context(Membership(*given, etcd=etcd_url, job=job, **named))
