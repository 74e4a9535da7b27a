"""The `ftkit` command. Each subcommand is a module that is imported only when that subcommand runs."""
