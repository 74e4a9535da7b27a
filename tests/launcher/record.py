"""Print the launcher's decisions in each history of `histories.py`: python -m tests.launcher.record"""

import json

from ftkit.launcher.blame import Evidence, evidence_of
from ftkit.launcher.group import GroupMachine, shell_code
from ftkit.launcher.links import Hello
from ftkit.launcher.outcome import Outcome
from ftkit.launcher.restarts import Exit, Restarts
from ftkit.launcher.spec import LaunchSpec
from tests.launcher.histories import BUG, CASES, DEVICE, EXITS, MOST_STARTS


def play(case):
    spec = LaunchSpec(argv=("x",), num_groups=1, nproc=2, is_scheduled=case.command != "launch")
    group, nodes = GroupMachine(spec, 0, uniform=lambda: 0.5, now=0), [Restarts(spec), Restarts(spec)]
    exits, joined = EXITS[case.exits], case.reaches != "setup"
    for start in range(MOST_STARTS):
        repeats = start if exits[0][2] in (BUG, DEVICE) and case.reaches == "same step" else 0
        if case.command == "two nodes":
            first = Evidence(first=exits[0][0] if joined else None)
            outcome = Outcome(joined=joined, trained=joined, repeats=repeats, evidence=first)
            for rank, code, lines in exits:
                found, count = evidence_of(rank, code, lines), nodes[0].next_count(case.ran_s)
                outcome = outcome.merge(Outcome(code=shell_code(code), evidence=found, restarts=count))
            ends = [node.decide(outcome, Hello(n, 2, 1), case.ran_s) for n, node in enumerate(nodes)]
            codes = [end.code if isinstance(end, Exit) else None for end in ends]
        else:
            group.tick(1000 * start)
            group.joined, group.is_stuck = joined, bool(repeats or (start and exits[0][2] and not joined))
            for rank, code, _ in exits:
                group.rank_exited(rank, code, 1000 * start + case.ran_s)
            codes = [group.exit_code]
            if spec.is_scheduled and group.exit_code is not None:
                codes = [Outcome(code=shell_code(group.last_code), repeats=repeats).verdict()[0]]
        if set(codes) != {None}:
            break
    return start + 1, codes


print("{\n" + ",\n".join(f'"{case}": {json.dumps(play(case))}' for case in CASES) + "\n}")
