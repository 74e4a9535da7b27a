"""The keeper's entry point: read a `StartRequest`, report the port, and run until the group has ended.

Group rank 0 starts `python -m ftkit.keeper`. Settings and secrets arrive as JSON on standard input instead of
in the environment or on the command line, so that `ps` cannot show them. The keeper writes one line to
standard output, `{"port": …}` or `{"error": …}`.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import select
import signal
import sys

import msgspec

from ftkit.config import Settings
from ftkit.config.token import require_token
from ftkit.errors import FtkitError
from ftkit.etcd.client import Etcd
from ftkit.etcd.embedded import reachable
from ftkit.etcd.grpc_inside import stop_polling
from ftkit.etcd.settings import etcd_settings
from ftkit.keeper.first_contact import FirstContact
from ftkit.keeper.keeper import Keeper
from ftkit.keeper.messages import StartReply, StartRequest
from ftkit.telemetry.logs import Origin, PlainFormatter, use_json

logger = logging.getLogger(__name__)


def main() -> int:
    """Run a keeper and return its exit code."""
    # Ctrl-C and `kill` are meant for the trainers. The keeper must outlive them to report their exit to etcd.
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"):
        signal.signal(signal.Signals[name], signal.SIG_IGN)
    stop_polling()
    contact = FirstContact()
    if not select.select([sys.stdin], [], [], 0)[0]:  # This keeper was started ahead of time.
        contact.start()
    line = sys.stdin.buffer.readline()
    if not line:  # The process that started this keeper has exited without needing it.
        return 0
    request = msgspec.convert(json.loads(line), StartRequest)
    origin = _start_logging(request.settings)
    with contextlib.ExitStack() as stack:
        try:
            require_token(request.settings)
            settings = stack.enter_context(reachable(request.settings))
            etcd = stack.enter_context(Etcd(etcd_settings(settings)))
            keeper = Keeper(request, etcd, contact.answered_at(settings))
        except FtkitError as error:
            _answer(StartReply(error=str(error), kind=type(error).__name__))
            return 1
        origin.position = keeper.position
        _answer(StartReply(port=keeper.port))
        keeper.run()
        return 0


def _start_logging(settings: Settings) -> Origin:
    """Log to standard error in the format that the settings ask for."""
    name = settings.replica_id.replace("%", "%%")
    handler = logging.StreamHandler()
    handler.setFormatter(PlainFormatter(f"%(asctime)s keeper of {name}: %(levelname)s: %(message)s"))
    logging.basicConfig(level=settings.keeper_log, handlers=[handler])
    origin = Origin("keeper", settings.job, settings.replica_id)
    if settings.log_format == "json":
        use_json(origin, stdout=False)
    return origin


def _answer(reply: StartReply) -> None:
    """Write the startup reply and close standard output, because the reader may wait for end-of-file."""
    with contextlib.suppress(OSError):
        sys.stdout.buffer.write(msgspec.json.encode(reply) + b"\n")
        sys.stdout.buffer.flush()
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())


if __name__ == "__main__":
    try:
        code = main()
    except BaseException:
        logger.exception("the keeper is exiting after an unexpected error")
        code = 1
    logging.shutdown()
    sys.stderr.flush()
    # Skip interpreter shutdown, since everything is closed. Shutdown can hang on a gRPC lock that is held by
    # a thread that the interpreter has already stopped.
    os._exit(code)
