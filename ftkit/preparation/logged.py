"""The names of the metrics that ftkit adds to the training logs of Lightning and Transformers."""

REPLICAS = "ftkit/replicas"
GOODPUT = "ftkit/goodput"
