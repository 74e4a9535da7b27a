"""Simulate hosts that are connected by a bridge of the kernel."""

from __future__ import annotations

import contextlib
from typing import Literal

from ftkit.lab.faults.netns import Machines, run_ip


class SwitchedMachines(Machines):
    """Hosts on a bridge of the kernel, which is much faster than the thread, but has no delay or cuts."""

    def __enter__(self) -> SwitchedMachines:
        switch = ("-n", self._namespace(self._hosts[0]), "link")
        with contextlib.ExitStack() as undo:
            undo.callback(self.close)
            for number, host in enumerate(self._hosts):
                run_ip("netns", "add", name := self._namespace(host))
                if not number:
                    run_ip(*switch, "add", "switch", "up", "type", "bridge")
                cable = ("type", "veth", "peer", "e0", "netns", name)
                run_ip(*switch, "add", f"port{number}", "up", "master", "switch", *cable)
                run_ip("-n", name, "addr", "add", f"{self.address(host)}/24", "dev", "e0")
                for interface in ("lo", "e0"):
                    run_ip("-n", name, "link", "set", interface, "up")
            undo.pop_all()
        return self

    def plug(self, host: str, state: Literal["up", "down"]) -> None:
        """Set a host's port on the switch. While it is down, the other hosts hear nothing from that host."""
        run_ip("-n", self._namespace(self._hosts[0]), "link", "set", f"port{self._hosts.index(host)}", state)
