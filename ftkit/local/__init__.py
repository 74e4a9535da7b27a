"""Local training (DiLoCo and LocalSGD): replicas synchronize once per round instead of in every step.

Every `sync_every` optimizer steps, the members average the changes to their weights since the previous round.
Only the round thread communicates (`round_thread.py`). It forms quorums, heals, all-reduces, votes, and
updates the global parameters, of which every member has an identical copy in host memory. The training thread
counts steps, provides the captures, and adds the other members' progress to the model (`diloco.py`).

Between rounds the quorum can change at no cost, so a joiner is admitted immediately. Each round also assigns
the samples for the following steps (`data/samples/held.py`). If a member dies, its samples that have not yet
contributed to a round are assigned to other members.
"""
