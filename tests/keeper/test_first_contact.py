"""A keeper that waits for its script notes when etcd has answered."""

import math
import time

import pytest

from ftkit.config import Settings
from ftkit.keeper.first_contact import FirstContact
from tests.conftest import wait_until


@pytest.mark.slow
def test_an_answer_counts_only_for_the_etcd_that_gave_it(etcd_url, monkeypatch):
    monkeypatch.setenv("FTKIT_ETCD", etcd_url)
    began = time.monotonic()
    contact = FirstContact()
    contact.start()
    wait_until(lambda: began < contact.answered_at(Settings.resolve()) <= time.monotonic())
    assert contact.answered_at(Settings.resolve(etcd="http://127.0.0.1:1")) == math.inf
