"""The port check names the script's own attributes, and none that only a library knows."""

import weakref

from torch.optim.swa_utils import SWALR

from ftkit.portcheck.variables import attributes_of


class Schedule(SWALR):
    def __init__(self):
        self._step_count, self._warm_steps, self.last_epoch = 1, 2, 3


def test_the_private_attributes_of_a_librarys_base_class_are_left_out():
    schedule = Schedule()
    assert attributes_of([weakref.ref(schedule)]) == {"Schedule._warm_steps": "2", "Schedule.last_epoch": "3"}
