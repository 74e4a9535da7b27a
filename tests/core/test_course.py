"""Tests of the estimate of a job's last step."""

import pytest

from ftkit.core.course import CourseWatch, Reach


@pytest.mark.parametrize("first", [0, 13])
@pytest.mark.parametrize("accumulation", [1, 4])
def test_the_steps_of_an_epoch_are_measured(first, accumulation):
    watch = CourseWatch()
    for step in range(first, first + 9, 3):
        batches = step * accumulation + accumulation - 1
        watch.add(step, Reach(batches / (20 * accumulation), 5))
    assert watch.course.num_steps == 100


@pytest.mark.parametrize(("first", "known_at"), [(0, 20), (13, 40)])
def test_an_epoch_without_a_length_counts_when_it_has_ended(first, known_at):
    watch = CourseWatch()
    for step in range(first, 70):
        watch.add(step, Reach(step // 20, 5, step // 20, 5))
        assert watch.course.num_steps == (100 if step >= known_at else None)
        assert (watch.course.epoch, watch.course.num_epochs) == (step // 20, 5)


def test_a_second_loop_is_measured_anew():
    watch = CourseWatch()
    for step in range(40):
        watch.add(step, Reach(step / 10, 2) if step < 20 else Reach(2 + (step - 20) / 30, 3))
    assert watch.course.num_steps == 50
