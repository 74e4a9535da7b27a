# The targets work in a fresh clone. The first one that you run creates the virtual environment.
#
#   make demo          watch a job survive kills and a freeze, and reach the weights of a run without faults
#
# The four tiers of tests, and the tests for GPUs:
#   make quick         run lint, types, the fast unit tests, fresh seeds, and one whole job for each main path
#   .ci/run            run the gate, which is `make quick` and then `make share`
#   make nightly       run all tests with the pinned packages, the faults, the soak tests and the emulated GPU; takes hours
#   make release       run the nightly tier, the real schedulers, other versions of the packages, and the searches; needs root
#   make gpu           run the GPU tests on this machine's GPU for eight minutes; installs nothing, and uses PYTHON without .venv
#
# The next call of `make nightly` or `make release` continues a stopped run. Both consist of pieces, which
# TESTING.md lists. ARGS="nightly-chaos emulated" runs only those pieces.
#
# Tools:
#   make test          run the unit tests, or those that ARGS chooses, as in ARGS="-m slow tests/runtime"
#   make quick-with    run the tests of `make quick` with TORCH=2.15.0 and no other pin
#   make docs          build the manual and the API reference into build/site
#   make benchmarks    measure on an idle machine, and write the tables of docs/benchmarks.md
#   make package       build the package, test it in a clean environment, and leave it in dist/ for upload
#   make clean         remove the environments and the build output
#
# PYTHON=python3.12 chooses the interpreter. ARGS is passed to the program that the target runs.

PYTHON ?= python3
VENV   ?= .venv
PINS   ?= constraints.txt
ARGS   ?=
MINUTES ?= 30
SEED   ?= 0
SAMPLE ?= $(shell git rev-parse --short=12 HEAD 2>/dev/null)
TORCH  ?= 2.15.0
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
DEMO   := $(VENV)/.installed-demo
RESUME  = --results=build/results/$@.jsonl --resume

# Without cached bytecode, each new process would compile torch again.
unexport PYTHONDONTWRITEBYTECODE

SOAKS    := nightly-soak-shrinking nightly-soak-planned
SEARCHES := release-pairs release-points release-ports release-seeds
PIECES   := nightly-tests nightly-chaos $(SOAKS) emulated release-deploy release-oldest release-newest $(SEARCHES)

.PHONY: help venv venv-with demo test quick quick-with share nightly release gpu docs benchmarks package clean $(PIECES)

help:
	@sed -n '3,/^$$/s/^# \{0,1\}//p' Makefile

venv: $(STAMP)

# Install ftkit with the extras $(1). $(2) holds further options for pip.
define install
@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 10) and "ftkit needs Python 3.10 or newer; try: make PYTHON=python3.12")'
@echo "Installing ftkit[$(1)] into $(VENV) with $$($(PYTHON) --version). torch is large, so its download may take minutes."
@$(PYTHON) -m venv $(VENV)
@$(BIN)/python -m pip install $(2) --no-compile --disable-pip-version-check -c $(PINS) -e '.[$(1)]'
@echo "Compiling the packages ..."
endef

# The environment is rebuilt only when the dependencies change. A failed installation leaves no stamp, so it is retried.
# Bytecode is compiled here because Python may be configured not to write it. compileall uses all cores, unlike pip,
# and skips large folders that are rarely imported. Files that fail to compile target a newer Python.
$(STAMP): pyproject.toml constraints.txt
	$(call install,dev,--quiet)
	@$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/(tests|testing|mypyc?|playwright|transformers/models(?!/auto))/' $(VENV)/lib || true
	@$(BIN)/python -m compileall -q -j 0 ftkit transport
	@touch $(STAMP) $(DEMO)
	@echo "$(VENV) is ready."

# The import compiles only the modules that a trainer needs, so that the replicas do not each compile them.
$(DEMO): EXTRAS = local,dashboard
$(DEMO): pyproject.toml constraints.txt
	$(call install,$(EXTRAS))
	@$(BIN)/python -c 'import torch._dynamo, ftkit.preparation.prepare'
	@touch $(DEMO)

# `===` excludes torch's CPU build, whose version has the suffix +cpu.
venv-with:
	@mkdir -p build && echo 'torch===$(TORCH)' >build/torch.txt
	@$(MAKE) venv VENV=.venv-$(TORCH) PINS=build/torch.txt

demo: $(DEMO)
	@$(BIN)/ftkit demo $(ARGS)

test: $(STAMP)
	@$(BIN)/python -m pytest -n 2 --dist loadfile $(ARGS)

quick: $(STAMP)
	@PYTHON=$(BIN)/python scripts/check --quick $(ARGS)

# Lint and types are left out, because their results depend on the pinned tools and on torch's annotations.
# The newest torchao fails to import with an old torch, and transformers would fail with it.
quick-with: venv-with
	@.venv-$(TORCH)/bin/python -c 'import torchao' 2>/dev/null || .venv-$(TORCH)/bin/python -m pip uninstall -qy torchao
	@.venv-$(TORCH)/bin/python -m pytest -n 3 --dist worksteal -m quick $(ARGS)

# The gate's second stage runs the other unit tests, and the whole jobs that SAMPLE chooses.
share: $(STAMP)
	@$(BIN)/python -m pytest -p tests.share --share-seed=$(SAMPLE) -m '' -n 3 --dist worksteal --durations 10 \
		--results=build/results/share.jsonl $(ARGS)

nightly: $(STAMP)
	@$(BIN)/python scripts/tiers.py nightly $(ARGS)

release: $(STAMP)
	@$(BIN)/python scripts/tiers.py release $(ARGS)

gpu:
	@$(if $(wildcard $(STAMP)),$(BIN)/python,$(PYTHON)) -m tests.gpu.run $(ARGS)

# The pieces of the nightly tier.

nightly-tests: $(STAMP)
	@PYTHON=$(BIN)/python scripts/check --all $(ARGS)

nightly-chaos: $(STAMP)
	@$(BIN)/python -m pytest -m long -n 2 --maxschedchunk 1 $(RESUME) $(ARGS)

nightly-soak-shrinking: BATCH =
nightly-soak-planned: BATCH = --planned-batch
$(SOAKS): $(STAMP)
	@$(BIN)/python scripts/chaos.py $(BATCH) --default-settings --audit --groups 3 --seconds $$(($(MINUTES) * 60)) --seed $(SEED) $(ARGS)

emulated: venv-with
	@$(PYTHON) tests/emulator/run.py .venv-$(TORCH)/bin/python -m pytest -m gpu $(RESUME) $(ARGS)

# The further pieces of the release tier.

release-deploy: $(STAMP)
	@$(BIN)/python -m pytest -m deploy --timeout 1200 $(RESUME) $(ARGS)

# The extra `otel` is left out, because it needs a newer grpcio and protobuf. Its bounds are the pinned releases.
# TRL would ask for a newer accelerate, but these tests only import it.
release-oldest:
	@mkdir -p build
	@grep -oE '"[a-z0-9-]+>=[0-9.]+' pyproject.toml | sed 's/"//; s/>=/==/' | grep -v setuptools >build/oldest.txt
	@$(MAKE) .venv-oldest/.installed-demo VENV=.venv-oldest PINS=build/oldest.txt \
		EXTRAS=dashboard,lightning,local,test,transformers
	@.venv-oldest/bin/python -m pip install -q -c build/oldest.txt \
		datasets hydra-core optuna peft schedulefree torchdata webdataset
	@.venv-oldest/bin/python -m pip install -q -c build/oldest.txt --no-deps trl
	@.venv-oldest/bin/python -m pytest -n 3 --dist worksteal -m quick --ignore tests/telemetry/test_otel.py $(ARGS)

release-newest:
	rm -rf .venv-newest
	@$(MAKE) venv VENV=.venv-newest PINS=/dev/null
	@PYTHON=.venv-newest/bin/python scripts/check $(ARGS)

$(SEARCHES): JOURNALS = build/results/generated-$(shell $(BIN)/python -m tests.results)

release-pairs: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/generate.py --pairs --start $(SEED) --journal $(JOURNALS)/pairs.jsonl $(ARGS)
	@$(BIN)/python scripts/generate.py --pairs --planned-batch --start $(SEED) --journal $(JOURNALS)/planned.jsonl $(ARGS)
	@$(BIN)/python scripts/generate.py --quirks $(ARGS)
	@$(BIN)/python scripts/generate.py --pairs --local --start $(SEED) --journal $(JOURNALS)/local.jsonl $(ARGS)

release-points: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/fault_points.py --start $(SEED) --sample 40 --total 20000 --journal $(JOURNALS)/points.jsonl

release-ports: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/wrong_ports.py --output $(JOURNALS)/ports

# The jobs often wait for leases, so three of them are needed to keep two cores busy.
release-seeds: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/generate.py --workers 3 --seeds 2000 --start $(SEED) --shrink --journal $(JOURNALS)/seeds.jsonl $(ARGS)

docs: $(STAMP)
	@$(BIN)/python -m sphinx --fail-on-warning --quiet --fresh-env --write-all -c docs . build/site
	@echo "Open build/site/index.html"

# The restarts would otherwise compile ftkit again and again if Python is configured not to write bytecode.
benchmarks: $(STAMP)
	@$(BIN)/python -m compileall -q ftkit transport scripts
	@$(BIN)/python scripts/benchmarks.py $(ARGS)

package: $(STAMP)
	@$(BIN)/python scripts/package.py --release $(ARGS)

clean:
	rm -rf $(VENV) .venv-* build dist *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache
