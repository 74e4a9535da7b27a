"""Run Lightning's Trainer on replicas that may fail and rejoin.

    from ftkit.lightning import FtkitStrategy

    trainer = Trainer(strategy=FtkitStrategy(planned_world_size=8))

Lightning is imported when a strategy is created. It may be installed as `lightning` or `pytorch-lightning`.

`strategy.py` follows the stages of `Trainer.fit()`, and `steps.py` votes and repeats failed steps. `state.py`
and `attributes.py` define the state that a joiner receives.

docs/frameworks.md and docs/limits.md list the limits.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from typing import Any

from ftkit.errors import ConfigError
from ftkit.process.exit_code import install_exit_code
from ftkit.process.private_names import check_private_names

__all__ = ["FtkitStrategy", "ModelParallelStrategy", "register_strategy"]

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


class FtkitStrategy:
    """A fault-tolerant replacement for the Trainer's `DDPStrategy`, whose replicas may fail and rejoin.

    Each committed step is one `global_step`. The training batches are split across the current replicas, and
    each replica gets the metrics of the whole validation set. One replica writes logs and checkpoints.
    See docs/frameworks.md for details.

    Args:
        shard: shard the model over the processes of each replica (HSDP). Start these processes with
            `ftkit launch --nproc-per-group N`.
        settings: the arguments of `ftkit.Manager`, such as `planned_world_size` and `etcd`, and those of
            `DDPStrategy`, such as `find_unused_parameters`.
    """

    def __new__(cls, *, shard: bool = False, **settings: Any) -> Any:
        """Return a strategy for the Lightning package that the script uses."""
        install_exit_code()  # an option may be refused before the manager exists
        return _strategy_of(_lightning(), shard)(**settings)


class ModelParallelStrategy:
    """Lightning's `ModelParallelStrategy` within each replica, with averaging across the replicas.

    Args:
        arguments: the positional arguments of Lightning's class.
        settings: its keyword arguments, and those of `ftkit.Manager`.
    """

    def __new__(cls, *arguments: Any, **settings: Any) -> Any:
        """Return a strategy for the Lightning package that the script uses."""
        install_exit_code()
        return create_parallel(_strategy_of(_lightning(), shard=None), arguments, settings)


def register_strategy(*, shard: bool = False, **settings: Any) -> str:
    """Register `FtkitStrategy` with these arguments under the name `"ftkit"`, and return that name.

    Each Trainer that gets the name creates its own strategy, as it does for `"ddp"`. Use this if a library
    builds several Trainers from the same arguments, if the strategy is named in a configuration file, or if
    the script imports both of Lightning's packages. Call it after Lightning has been imported.
    """
    install_exit_code()
    return register(_PACKAGES, "StrategyRegistry", lambda package: _strategy_of(package, shard)(**settings))


def register(packages: Sequence[str], registry: str, create: Callable[[Any], Any]) -> str:
    """Register a strategy with each imported package, or else with the first one that is installed."""
    for package in [sys.modules[name] for name in packages if name in sys.modules] or [first_of(packages)]:
        names = getattr(importlib.import_module(f"{package.__name__}.strategies"), registry)
        names.register("ftkit", partial(create, package), description="ftkit's replicas", override=True)
    return "ftkit"


def create_parallel(kind: type, arguments: tuple[Any, ...], settings: dict[str, Any]) -> Any:
    """Create a strategy, naming the positional `arguments` as its last base class, Lightning's, does."""
    return kind(**inspect.signature(kind.__bases__[-1]).bind_partial(*arguments).arguments, **settings)


def _lightning() -> Any:
    """Return the Lightning package in use; its two packages have separate, incompatible classes."""
    loaded = [sys.modules[name] for name in _PACKAGES if name in sys.modules]
    if loaded:  # if both are imported, choose the one whose LightningModule the script subclasses
        return max(loaded, key=lambda package: len(package.LightningModule.__subclasses__()))
    return first_of(_PACKAGES)


def first_of(packages: Iterable[str]) -> Any:
    """Import and return the first of these packages that is installed."""
    for name in packages:
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name not in (name, name.partition(".")[0]):
                raise
    raise ConfigError("Lightning is not installed: pip install 'ftkit[lightning]'")


@lru_cache(maxsize=4)
def _strategy_of(package: Any, shard: bool | None) -> Any:
    """Return the strategy's class. If `shard` is None, Lightning's `ModelParallelStrategy` shards."""
    check_private_names("torch")  # The following imports need some of these names.
    from ftkit.lightning.lightning_inside import early_end
    from ftkit.lightning.parallel import TrainerWithinGroup
    from ftkit.lightning.sharded import GroupStrategy, ShardedStrategy
    from ftkit.lightning.strategy import ReplicaStrategy

    check_private_names("lightning", package.__name__)
    check_private_names("torchmetrics")
    members = {"_stop": early_end(package), "_reset_seed": staticmethod(package.strategies.ddp.reset_seed)}
    if shard is None:
        bases = (GroupStrategy, TrainerWithinGroup, package.strategies.ModelParallelStrategy)
        return type("ModelParallelStrategy", bases, members)
    ours = ShardedStrategy if shard else ReplicaStrategy
    return type("FtkitStrategy", (ours, package.strategies.SingleDeviceStrategy), members)
