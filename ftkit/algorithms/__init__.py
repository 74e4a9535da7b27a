"""Average gradients and step optimizers: DDP, HSDP, mixed precision, clipping and gathering.

* `replica.py` decides when gradients are averaged. `ddp.py` and `hsdp.py` build on it.
* `ddp_options.py`, `sparse.py` and `sync_batchnorm.py` handle DDP's arguments, sparse gradients and
  SyncBatchNorm.
* `pipeline.py` follows pipeline schedules, and `gather.py` provides `all_gather` for contrastive losses.
* `buffers.py` broadcasts the changing buffers before each vote. `buffer_table.py` detects the changes, and
  undoes them if the step fails.
* `optimizer.py` votes before the update. An optimizer that calls its closure several times, such as L-BFGS,
  updates before the vote, and a `Savepoint` undoes that update if the vote fails.
"""
