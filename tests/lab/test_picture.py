"""The SVG chart of a run, drawn from a synthetic log."""

from __future__ import annotations

import xml.etree.ElementTree as ElementTree

import pytest

from ftkit.lab.demo.recovery import incidents, measure
from ftkit.lab.demo.report import mark
from ftkit.lab.history import History
from ftkit.lab.picture import DARK, LIGHT, FaultMark, as_svg, paces, presence
from tests.lab.job import healthy, history_of


def test_a_pause_lowers_the_rate_over_its_whole_duration() -> None:
    """If steps were counted only when they end, a step after a long pause would look like any other."""
    assert paces([0.0, 0.5, 1.0, 3.0, 3.5, 4.0], 4) == pytest.approx([2.0, 0.5, 0.5, 2.0])


def test_a_replica_is_shown_as_absent_between_its_last_step_and_its_rejoining() -> None:
    steps = history_of(healthy()).lineage()
    assert presence(steps, "a") == [(pytest.approx(1.1), pytest.approx(4.1))]
    assert presence(steps, "b") == [
        (pytest.approx(1.1), pytest.approx(2.1)),
        (pytest.approx(3.6), pytest.approx(4.1)),
    ]


def texts(picture: str, kind: str = "text") -> list[str]:
    return [
        e.text or "" for e in ElementTree.fromstring(picture).iter(f"{{http://www.w3.org/2000/svg}}{kind}")
    ]


@pytest.mark.parametrize("colours", [LIGHT, DARK])
def test_the_picture_names_the_fault_and_all_replicas(colours) -> None:
    history = history_of(healthy())
    marks = [mark(measure(history, fault)) for fault in incidents(history)]
    found = texts(as_svg(history, marks, colours, beside=[(2, 5.5)]))
    assert {"a", "b"} <= set(found)
    assert any(text.startswith("b killed; the others pause") for text in found)
    assert any(text.startswith("loss ") for text in found)


def test_with_many_faults_labels_appear_only_on_hover() -> None:
    marks = [FaultMark(1.0 + i / 2, "", f"kill <{i}>") for i in range(5)]
    picture = as_svg(history_of(healthy()), marks, LIGHT)
    assert [text for text in texts(picture, "title") if "kill" in text] == [m.text for m in marks]
    assert not any("kill" in text for text in texts(picture))


def test_a_job_that_made_no_step_has_no_picture() -> None:
    assert as_svg(History(), [], LIGHT) == ""
