"""Make the protocol's decisions without side effects: quorums, heal plans, votes and the state machines."""
