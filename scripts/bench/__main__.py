"""Run a benchmark: `python -m scripts.bench NAME`, in the root of a clone."""

import sys

from scripts.bench.cli import main

sys.exit(main())
