"""Word the fixes that `ftkit check-port` suggests, in the terms of the script's framework.

A fix says what to write. It names a part of the script only if the check has observed that part.
"""

from __future__ import annotations

UNPORTED = "a replica has no RANK and no process group, so remove the code that needs them"
MEMORY = "use smaller batches, because the check runs all replicas on this host, and compiles nothing"
WRITER = "write the file only under {writer}"
NEW_WRITER = "any replica can become the writer, so create what the writer needs on first use{opening}"
ASK = "the writer can change, so test {writer} each time, instead of storing the result of a test"
ALL_CHANGE = "change the model and the state on every replica, and only log and save under {writer}"
RESTART = "a restarted replica enters the loop in the middle, so define what the loop needs before the loop"
SCHEDULER = "pass the scheduler to {prepare}"
OPTIMIZER = "pass the optimizer to {prepare}"
SCALER = "pass the GradScaler to ftkit.prepare, and use the scaler that it returns"
LOOP = "let the job count the loop, with {epochs}"
COUNTER = "a restart resets your own counters, so count with {counters}"
ITERATIONS = 'not every iteration makes exactly one update, so pass count="iterations" to {manager}.steps()'
VALIDATION = "leave the validation loader unprepared, or put the whole loop over it under torch.no_grad()"
QUEUE = (
    "the global batch shrinks while a replica is absent, so take sizes from the gathered tensors, and let "
    "any store of them wrap around (docs/porting.md)"
)
LOADER = (
    "the loop reads a loader that is not prepared; pass it to {loader}, and read the one that is returned"
)
SAMPLER = "the samples have another order, so keep the original's sampler and how it is seeded"
SET_EPOCH = "each epoch begins with the same batch, so reshuffle as the original does, such as with set_epoch"
REPEATS_ORDER = (
    "the original begins each epoch with the same batch, whereas the port reshuffles; call the sampler's "
    "set_epoch in the original"
)
ALL_DATA = "give the prepared loader all data, because ftkit divides it"
DIVIDE = "let ftkit divide the data: pass {loader} a loader over all of it, or over ftkit.Lanes"
INTERLEAVE = "pass interleave=True to ftkit.Lanes, or let each lane end"
WRAPPER = (
    "the script clips gradients that are not averaged yet, so run the forward pass by calling the wrapper "
    "that {prepare} returns, and keep all trained parameters in that model"
)
SAME_DATA = "build the dataset and the sampler from the same seed on all replicas"
OWN_PART = "let each lane yield only its own part of the data, and the same part on all replicas"
SEED = "give each rank its own numbers with {manager}.seed(seed), after the model is built"
STEP_SEED = "call {manager}.seed(base + step) in each step before drawing data"
ITERATOR = "a restart resets your own iterator, so pass DataLoader(ftkit.Lanes(...)) to {loader}"
ITERATOR_OR_SEED = f"if the batches are random, {STEP_SEED}; otherwise {ITERATOR}"
EVALUATION = "evaluate all data on every replica"
MODEL_SEED = "build the model from the seed that rank 0 had, and call {manager}.seed() after that"
COMMITTED = "change it only {committed}"
AVERAGE = "put that copy into {state}"
BEST = "keep the best metric in {state}"
PATIENCE = "keep the variables that decide when the loop ends in {state}"
HIDDEN = "a restart resets your own variables; put those that matter into {state}, or count with {counters}"
IN_PLACE = "update the registered dict in place instead of replacing it"
ALIKE = (
    "make each change of a rate or a weight on every replica, from values that have passed through "
    "{manager}.average_metrics"
)
METRIC = "update it on every replica, from values that have passed through {manager}.average_metrics"
ALL_REDUCE = "replace the original's all_reduce or all_gather with {collectives}"
OWN_BATCH = (
    "with planned_batch, a step must not depend on the present replicas: take no data, random generator or "
    "count from outside the batch into its pass, base no decision on the training loss, and take the world "
    "size from {manager}.planned_world_size"
)
RUNNING = (
    "a value that follows one replica's batches depends on the absences; update it outside of ftkit.parts, "
    "from an ftkit.PlannedSum (docs/planned-batch.md)"
)
NEVER_LACKS = (
    "follow the error's advice; or, if min_replicas is the planned number, check with --groups 1, because "
    "the check otherwise removes replicas"
)
PLANNED = "give the loader a length, or limit the loop with {manager}.steps"
WORLD_SIZE = "take the world size from {manager}.planned_world_size"
VARIABLE = f"WORLD_SIZE counts only one replica's ranks, so {WORLD_SIZE}"
LENGTH = "take len(loader) from the prepared loader"

_PLAIN = {
    "manager": "manager",
    "prepare": "ftkit.prepare",
    "loader": "ftkit.prepare",
    "epochs": "manager.epochs() or manager.steps()",
    "counters": "manager.current_step(), manager.steps() or ftkit.enumerate(loader)",
    "writer": "manager.writer",
    "opening": "",
    "state": "Manager(state=...)",
    "committed": "if optimizer.committed is true",
    "collectives": "manager.allreduce or ftkit.all_gather",
}
_TRAINER = {
    "prepare": "the Trainer",
    "loader": "the Trainer",
    "epochs": "the Trainer's loop",
    "state": "the state_dict of a callback",
}
_WORDS = {
    "": {"opening": ", or with manager.writer.only()"},
    "accelerate": {
        "manager": "accelerator.manager",
        "prepare": "accelerator.prepare",
        "loader": "accelerator.prepare",
        "epochs": "accelerator.epochs()",
        "counters": "accelerator.manager.current_step() or ftkit.enumerate(loader)",
        "writer": "accelerator.is_main_process",
        "state": "accelerator.register_for_checkpointing() or accelerator.manager.register_state()",
        "committed": "if optimizer.step() has increased accelerator.manager.current_step()",
        "collectives": "accelerator.reduce or accelerator.gather",
    },
    "lightning/fabric": {
        "manager": "fabric.strategy.manager",
        "prepare": "fabric.setup",
        "loader": "fabric.setup_dataloaders",
        "epochs": "fabric.strategy.epochs()",
        "counters": "fabric.strategy.manager.current_step() or ftkit.enumerate(loader)",
        "writer": "fabric.is_global_zero",
        "state": "fabric.strategy.manager.register_state()",
        "committed": "if optimizer.step() has increased fabric.strategy.manager.current_step()",
        "collectives": "fabric.all_reduce or fabric.all_gather",
    },
    "lightning": _TRAINER
    | {
        "manager": "trainer.strategy.manager",
        "counters": "trainer.global_step",
        "writer": "trainer.is_global_zero",
        "committed": "in on_train_batch_end, which a failed step does not reach",
        "collectives": "self.all_gather",
    },
    "transformers": _TRAINER
    | {
        "manager": "callback.manager",
        "counters": "state.global_step",
        "writer": "state.is_world_process_zero",
        "committed": "in on_step_end, which a failed step does not reach",
        "collectives": "trainer.accelerator.reduce or trainer.accelerator.gather",
        "opening": ", or in on_train_begin",
    },
}


def worded(fix: str, framework: str) -> str:
    """Return one of the fixes above for a script that uses the adapter `framework`, or none."""
    return fix.format_map(_PLAIN | _WORDS.get(framework, {}))
