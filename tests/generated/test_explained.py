"""A warning is accepted only from a generated script to which it applies."""

from dataclasses import replace

import pytest

from tests.generated.explained import unexplained
from tests.generated.spec import Fault, Spec

LOSS = (Fault("total loss", step=3, delay=0, victim=0, absence=1),)
RESUMES = Spec(own_resume=True, faults=LOSS)
KILL = (Fault("kill", step=3),)
FREEZE = (Fault("freeze", step=3),)


@pytest.mark.parametrize(
    ("warning", "spec", "change"),
    [
        ("planned_epochs has no effect", Spec(loader="lanes", planned_epochs=True), {"loader": "sampler"}),
        ("the stream is not divided into lanes", Spec(front="fabric", loader="stream"), {"front": "plain"}),
        (
            "the loader has no length, so ftkit cannot hold a scheduler",
            Spec(loader="stream", scheduler="step", faults=KILL),
            {"scheduler": "none"},
        ),
        ("the other replicas are not exchanging values now", Spec(faults=FREEZE), {"faults": KILL}),
        ("ALL TRAINING STATE IS LOST", RESUMES, {"checkpoint_every": 3}),
        ("ALL TRAINING STATE IS LOST", RESUMES, {"faults": ()}),
        (
            "the script has loaded a state after 6",
            replace(RESUMES, checkpoint_every=3),
            {"own_resume": False},
        ),
    ],
)
def test_the_same_warning_is_a_false_alarm_for_another_script(warning, spec, change):
    output = f"keeper of a WARNING: {warning}\nkeeper of a WARNING: another\n"
    assert unexplained(spec, output) == ["another"]
    assert unexplained(replace(spec, **change), output) == [warning, "another"]
