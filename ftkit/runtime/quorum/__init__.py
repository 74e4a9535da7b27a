"""Move a rank from one quorum to the next: connect to the members, heal, and leave."""
