"""The trainer-side runtime: commit votes, state recovery, progress reports and their background threads."""
