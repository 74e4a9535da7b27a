"""Forecast time series with a model from pytorch-forecasting. `# ftkit` marks the lines added for ftkit.

pip install '.[local,forecasting]'; ftkit launch --groups 2 -- examples/forecasting.py
"""

import lightning.pytorch as pl
import numpy as np
import pandas as pd
from pytorch_forecasting import TemporalFusionTransformer, TimeSeriesDataSet

from ftkit.lightning import FtkitStrategy  # ftkit

pl.seed_everything(1)
time = np.arange(60)
series = [pd.DataFrame({"name": str(i), "time": time, "value": np.sin(time / 5 + i)}) for i in range(8)]
data = pd.concat(series, ignore_index=True)
training = TimeSeriesDataSet(
    data[data.time < 50],
    time_idx="time",
    target="value",
    group_ids=["name"],
    max_encoder_length=12,
    max_prediction_length=4,
    time_varying_unknown_reals=["value"],
)
validation = TimeSeriesDataSet.from_dataset(training, data, predict=True, stop_randomization=True)
model = TemporalFusionTransformer.from_dataset(training, hidden_size=8, learning_rate=0.01)

trainer = pl.Trainer(
    max_epochs=3,
    accelerator="cpu",
    strategy=FtkitStrategy(planned_world_size=2),  # ftkit
    gradient_clip_val=0.1,
)
trainer.fit(
    model,
    training.to_dataloader(train=True, batch_size=16),
    validation.to_dataloader(train=False, batch_size=16),
)
print("steps:", trainer.global_step, "loss:", float(trainer.callback_metrics["val_loss"]))
