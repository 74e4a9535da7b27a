"""Only the writer opens the Trainer's loggers, and a new writer opens them when it takes over."""

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("resume", [None, "allow"])
def test_a_logger_gets_no_event_until_its_replica_becomes_the_writer(resume):
    """wandb is not installed here, so a subclass of its callback records what it would have done."""
    transformers = pytest.importorskip("transformers")
    from transformers.integrations.integration_utils import WandbCallback
    from transformers.trainer_callback import CallbackHandler

    from ftkit.transformers.loggers import Loggers

    events = []

    class Board(WandbCallback):
        def __init__(self):
            run = SimpleNamespace(settings=SimpleNamespace(resume=resume))
            self._wandb = SimpleNamespace(run=run, finish=lambda: events.append("finish"))
            self._initialized = False

        def setup(self, *_, **__):
            events.append("open")
            self._initialized = True

        def on_log(self, *_, logs, **__):
            events.append(logs["step"])

    class Own(transformers.DefaultFlowCallback):
        def on_train_begin(self, *_, **__):
            events.append("own")

    handler = CallbackHandler([Own(), Board()], None, None, None, None)
    state, control = transformers.TrainerState(), transformers.TrainerControl()
    trainer = SimpleNamespace(callback_handler=handler, args=None, state=state, control=control)
    with Loggers(trainer) as loggers:
        loggers.silence(loggers.callbacks)
        handler.on_train_begin(None, state, control)
        for step, is_writer in enumerate((False, True, True, False, True, False)):
            loggers.follow(is_writer=is_writer)
            handler.on_log(None, state, control, {"step": step})
    handler.on_log(None, state, control, {"step": "after"})
    later = ["finish", "open", 4, "finish"] if resume else [3, 4, 5]
    assert events == ["own", "open", 1, 2, *later, "after"]
