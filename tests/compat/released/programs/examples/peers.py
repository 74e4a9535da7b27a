"""Track the peers of a service. Start this script several times, and stop or kill some of the processes.

FTKIT_ETCD=embedded python examples/peers.py NAME URL
"""

import sys

import ftkit

if len(sys.argv) != 3:
    sys.exit("usage: peers.py NAME URL")
name, url = sys.argv[1:]
with ftkit.Membership(name, {"url": url}, job="peers") as membership:
    quorum = None
    while True:
        quorum = membership.wait(after=quorum)
        urls = {peer: data["url"] for peer, data in quorum.members.items()}
        print(f"quorum {quorum.id}: {urls}", "(I lead)" if quorum.rank == 0 else "", flush=True)
