"""Run replica groups as local processes: start, restart, drain and stop them, and leave no process behind."""
