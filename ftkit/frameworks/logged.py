"""Name the numbers about the job that the adapters add to the user's logger."""

REPLICAS, GOODPUT = "ftkit/replicas", "ftkit/goodput"
