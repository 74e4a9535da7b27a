"""Name the examples that train under a manager with the packages of the tests' environment."""

from pathlib import Path

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
_WITHOUT_MANAGER = {"ddp", "gossip", "peers", "tiny_lm"}
_TESTED_APART = {"nvidia_resiliency", "ray_train", "train_titan", "train_titan_recipe"}
"""Ray's example runs only in the closed network of tests/deploy, and the others need further packages."""
PORTED = sorted({path.stem for path in EXAMPLES.glob("*.py")} - _WITHOUT_MANAGER - _TESTED_APART)
