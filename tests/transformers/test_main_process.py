"""Only the writer is a Trainer's main process, and a new writer prepares the callbacks that need it."""

import pickle

import pytest

from tests.support.hugging_face import make_trainer

pytestmark = pytest.mark.slow


def test_only_callbacks_that_have_asked_for_the_main_process_begin_again_on_a_new_writer(tmp_path):
    from transformers import TrainerCallback

    from ftkit.transformers.main_process import MainProcess

    events = []

    class Asks(TrainerCallback):
        def __init__(self, name, ask):
            self.name, self.ask = name, ask

        def on_train_begin(self, args, state, control, **_):
            self.answer = self.ask(args, state)
            events.append((self.name, int(self.answer)))

    questions = {
        "saves": lambda args, state: args.should_save,
        "index": lambda args, state: args.process_index in (-1, 0),
        "tests": lambda args, state: bool(state.is_world_process_zero),
        "stores": lambda args, state: state.is_local_process_zero,
        "silent": lambda args, state: False,
    }
    trainer = make_trainer(tmp_path, plain=True, callbacks=[Asks(*item) for item in questions.items()])
    main = MainProcess(trainer)
    main.set_rank(1)
    main.begin_training(trainer.callback_handler.on_train_begin, trainer.args, trainer.state, trainer.control)
    assert events == [(name, 0) for name in questions]
    for rank in (1, 0, 1, 0):
        main.set_rank(rank)
        assert trainer.args.should_save == trainer.state.is_world_process_zero == (rank == 0)
    assert events[5:] == [(name, 1) for name in questions if name != "silent"]
    assert b"ftkit" not in pickle.dumps(trainer.args)
