"""Run the command line of `python -m transport`."""

from transport.cli import main

raise SystemExit(main())
