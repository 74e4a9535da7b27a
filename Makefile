# Everything a fresh clone needs: each target sets up a virtual environment of its own, once.
#
#   make test    run the quick tests        make demo    see a job survive the loss of a replica
#   make check   lint, types and tests      make clean   remove what these made
#   make check-all  the check, plus the tests that install packages or repeat a scenario, plus `make timing`
#   make timing  the tests with latency bounds, one at a time and with exact bounds; needs an idle machine
#   make docs    build/site: these pages and the API reference, as a site
#   make chaos   each fault alone with 2, 3 and 5 groups, 100 kills, three etcds, five seeds; proven from the logs
#   make soak    the same for MINUTES=30, with a fault every few seconds and one SEED
#   make newest  the check with the newest release of every dependency, in an environment of its own
#   make emulated the tests for GPUs without one, on an emulated device, with TORCH=2.15.0 for CUDA (gigabytes)
#   make release build the package, try it in a clean environment, and leave it in dist/ to be uploaded
#
# PYTHON=python3.12 chooses the interpreter; ARGS="-k name" goes on to pytest, the demo or the chaos.

PYTHON ?= python3
VENV   ?= .venv
PINS   ?= constraints.txt
ARGS   ?=
MINUTES ?= 30
SEED   ?= 0
TORCH  ?= 2.15.0
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed

.PHONY: help venv test check check-all timing demo docs chaos soak newest emulated release clean

help:
	@sed -n '3,14s/^# \{0,1\}//p' Makefile

venv: $(STAMP)

# Only rebuilt when the dependencies change; a failed installation leaves no stamp and is taken up again.
# Compiled here, since Python may have been told to write no bytecode: on all cores, while pip would take one, and
# without the packages' own tests. What does not compile is for a newer Python, and never imported.
$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 10) and "ftkit needs Python 3.10 or newer; try: make PYTHON=python3.12")'
	@echo "Setting up $(VENV) with $$($(PYTHON) --version); torch is large, so the first time takes minutes ..."
	@$(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --no-compile --disable-pip-version-check -c $(PINS) -e '.[dev]'
	@$(BIN)/python -W ignore -m compileall -qq -j 0 -x /tests/ $(VENV)/lib || true
	@$(BIN)/python -m compileall -q ftkit transport
	@touch $(STAMP)
	@echo "$(VENV) is ready."

test: $(STAMP)
	@$(BIN)/python -m pytest -n 2 --dist loadfile $(ARGS)

check: $(STAMP)
	@PYTHON=$(BIN)/python scripts/check $(ARGS)

check-all: $(STAMP)
	@PYTHON=$(BIN)/python scripts/check --all $(ARGS)

timing: $(STAMP)
	@$(BIN)/python -m pytest --timing -m 'timing and not long' $(ARGS)

demo: $(STAMP)
	@$(BIN)/ftkit demo $(ARGS)

docs: $(STAMP)
	@$(BIN)/python -m sphinx --fail-on-warning --quiet --fresh-env --write-all -c docs . build/site
	@echo "Open build/site/index.html"

chaos: $(STAMP)
	@$(BIN)/python -m pytest -m long $(ARGS)

soak: $(STAMP)
	@$(BIN)/python scripts/chaos.py --groups 3 --seconds $$(($(MINUTES) * 60)) --seed $(SEED) $(ARGS)

newest:
	rm -rf .venv-newest
	@$(MAKE) check VENV=.venv-newest PINS=/dev/null

# With === pip takes no build for CPUs, whose version has a suffix.
emulated:
	@mkdir -p build && echo 'torch===$(TORCH)' >build/torch.txt
	@$(MAKE) venv VENV=.venv-$(TORCH) PINS=build/torch.txt
	@$(PYTHON) tests/emulator/run.py .venv-$(TORCH)/bin/python -m pytest -m gpu $(ARGS)

release: $(STAMP)
	@$(BIN)/python scripts/package.py --release $(ARGS)

clean:
	rm -rf $(VENV) .venv-* build dist *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache
