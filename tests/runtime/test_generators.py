"""The states of random generators are read, written and seeded through one interface."""

import json
import random

import numpy as np

from ftkit.runtime.state.generators import RandomGenerator, find_generators


def test_the_text_of_a_python_generator_follows_each_draw():
    """The second Gaussian changes only the last item of the state."""
    dice = random.Random(1)
    for _ in range(3):
        assert RandomGenerator(dice).state_dict() == json.dumps(dice.getstate())
        dice.gauss(0, 1)


def test_the_global_numpy_generator_is_seeded_with_any_bit_generator():
    before = np.random.get_bit_generator()
    np.random.set_bit_generator(np.random.PCG64())
    try:
        find_generators({}, lambda: None)["numpy"].seed(5)
        assert np.random.random() == np.random.RandomState(np.random.PCG64(5)).random()
    finally:
        np.random.set_bit_generator(before)
