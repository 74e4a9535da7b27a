# The targets work in a fresh clone. The first one that you run creates the virtual environment.
#
#   make demo          watch a job survive kills and a freeze, and reach the weights of a run without faults
#   make quick         run lint, types, the fast unit tests, fresh seeds, and one whole job for each main path
#   make check         run lint, types, and all unit and slow tests
#
# Parts of the tests:
#   make test          run the unit tests
#   make share         run what CI runs after `make quick`: the other unit tests, and the whole jobs that SAMPLE chooses
#   make sample        run five minutes of the extended and long tests, chosen by SAMPLE (default: the commit's hash)
#   make timing        run the tests with latency bounds, one at a time and with exact bounds; needs an idle machine
#
# Long tests:
#   make check-all     run the check, the tests that install packages or repeat a scenario, and `make timing`
#   make check-deploy  run the recipes on real schedulers, containers and hosts; needs root, installs programs
#   make chaos         inject each fault into 2 and 5 groups, then etcd faults, partitions and a random plan; verify the logs
#   make soak          inject a fault every few seconds for MINUTES=30, chosen by SEED, once with each kind of batch
#                      (its two jobs are soak-planned, which also checks the weights, and soak-shrinking)
#   make generated     compare all pairs of features and 2,000 seeds with plain torch, and score the port check; takes hours
#                      (its pieces are generated-points, generated-seeds, generated-ports and generated-pairs)
#
# Other versions and devices, each in a separate environment:
#   make quick-with    run the tests of `make quick` with TORCH=2.15.0 and no other pin
#   make oldest        run those tests with the lower bounds of the dependencies; needs PYTHON=python3.10
#   make newest        run the check with the newest release of every dependency
#   make gpu           run the GPU tests on this machine's GPU for eight minutes; installs nothing, and uses PYTHON without .venv
#   make emulated      run the GPU tests on an emulated device; downloads the CUDA build of TORCH=2.15.0 (gigabytes)
#
# Everything:
#   make tiers         run the long tests, emulated, oldest and newest in order, and print one table; takes many hours
#                      (ARGS="chaos emulated" runs only those tiers; the next call continues a stopped run)
#
# Products:
#   make docs          build the manual and the API reference into build/site
#   make benchmarks    measure on an idle machine, and write the tables of docs/benchmarks.md
#   make release       build the package, test it in a clean environment, and leave it in dist/ for upload
#   make clean         remove the environments and the build output
#
# check-all, check-deploy, chaos, emulated and generated continue a stopped run on the same code (build/results).
# PYTHON=python3.12 chooses the interpreter; ARGS="-k name" is passed to pytest, the demo or the chaos script.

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

.PHONY: help venv venv-with quick quick-with test check check-all check-deploy share sample timing demo docs chaos soak soak-planned soak-shrinking generated benchmarks oldest newest gpu emulated tiers release clean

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

test: $(STAMP)
	@$(BIN)/python -m pytest -n 2 --dist loadfile $(ARGS)

quick: $(STAMP)
	@PYTHON=$(BIN)/python scripts/check --quick $(ARGS)

# Lint and types are left out, because their results depend on the pinned tools and on torch's annotations.
# The newest torchao fails to import with an old torch, and transformers would fail with it.
quick-with: venv-with
	@.venv-$(TORCH)/bin/python -c 'import torchao' 2>/dev/null || .venv-$(TORCH)/bin/python -m pip uninstall -qy torchao
	@.venv-$(TORCH)/bin/python -m pytest -n 3 --dist worksteal -m quick $(ARGS)

check: $(STAMP)
	@PYTHON=$(BIN)/python scripts/check $(ARGS)

check-all: $(STAMP)
	@PYTHON=$(BIN)/python scripts/check --all $(ARGS)

check-deploy: $(STAMP)
	@$(BIN)/python -m pytest -m deploy --timeout 1200 $(RESUME) $(ARGS)

share: $(STAMP)
	@$(BIN)/python -m pytest -p tests.share --share-seed=$(SAMPLE) -m '' -n 3 --dist worksteal --durations 10 \
		--results=build/results/share.jsonl $(ARGS)

sample: $(STAMP)
	@$(BIN)/python -m pytest -p tests.sample --sample-seed=$(SAMPLE) -v -n 2 --maxschedchunk 1 \
		-m '(extended or long) and not deploy and not gpu and not timing' $(ARGS)

timing: $(STAMP)
	@$(BIN)/python -m pytest --timing -m 'timing and not long' $(ARGS)

demo: $(DEMO)
	@$(BIN)/ftkit demo $(ARGS)

docs: $(STAMP)
	@$(BIN)/python -m sphinx --fail-on-warning --quiet --fresh-env --write-all -c docs . build/site
	@echo "Open build/site/index.html"

chaos: $(STAMP)
	@$(BIN)/python -m pytest -m long -n 2 --maxschedchunk 1 $(RESUME) $(ARGS)

soak: soak-shrinking soak-planned

soak-shrinking: BATCH =
soak-planned: BATCH = --planned-batch
soak-planned soak-shrinking: $(STAMP)
	@$(BIN)/python scripts/chaos.py $(BATCH) --default-settings --audit --groups 3 --seconds $$(($(MINUTES) * 60)) --seed $(SEED) $(ARGS)

SEARCHES := generated-points generated-seeds generated-ports generated-pairs
.PHONY: $(SEARCHES)
generated: $(SEARCHES)
$(SEARCHES): JOURNALS = build/results/generated-$(shell $(BIN)/python -m tests.results)

generated-points: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/fault_points.py --start $(SEED) --sample 40 --total 20000 --journal $(JOURNALS)/points.jsonl

# The jobs often wait for leases, so three of them are needed to keep two cores busy.
generated-seeds: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/generate.py --workers 3 --seeds 2000 --start $(SEED) --shrink --journal $(JOURNALS)/seeds.jsonl $(ARGS)

generated-ports: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/wrong_ports.py --output $(JOURNALS)/ports

generated-pairs: $(STAMP)
	@mkdir -p $(JOURNALS)
	@$(BIN)/python scripts/generate.py --pairs --start $(SEED) --journal $(JOURNALS)/pairs.jsonl $(ARGS)
	@$(BIN)/python scripts/generate.py --pairs --planned-batch --start $(SEED) --journal $(JOURNALS)/planned.jsonl $(ARGS)
	@$(BIN)/python scripts/generate.py --quirks $(ARGS)
	@$(BIN)/python scripts/generate.py --pairs --local --start $(SEED) --journal $(JOURNALS)/local.jsonl $(ARGS)

# The restarts would otherwise compile ftkit again and again if Python is configured not to write bytecode.
benchmarks: $(STAMP)
	@$(BIN)/python -m compileall -q ftkit transport scripts
	@$(BIN)/python scripts/benchmarks.py $(ARGS)

# The extra `otel` is left out, because it needs a newer grpcio and protobuf. Its bounds are the pinned releases.
# TRL would ask for a newer accelerate, but these tests only import it.
oldest:
	@mkdir -p build
	@grep -oE '"[a-z0-9-]+>=[0-9.]+' pyproject.toml | sed 's/"//; s/>=/==/' | grep -v setuptools >build/oldest.txt
	@$(MAKE) .venv-oldest/.installed-demo VENV=.venv-oldest PINS=build/oldest.txt \
		EXTRAS=dashboard,lightning,local,test,transformers
	@.venv-oldest/bin/python -m pip install -q -c build/oldest.txt \
		datasets hydra-core optuna peft schedulefree torchdata webdataset
	@.venv-oldest/bin/python -m pip install -q -c build/oldest.txt --no-deps trl
	@.venv-oldest/bin/python -m pytest -n 3 --dist worksteal -m quick --ignore tests/telemetry/test_otel.py $(ARGS)

newest:
	rm -rf .venv-newest
	@$(MAKE) check VENV=.venv-newest PINS=/dev/null

# `===` excludes torch's CPU build, whose version has the suffix +cpu.
venv-with:
	@mkdir -p build && echo 'torch===$(TORCH)' >build/torch.txt
	@$(MAKE) venv VENV=.venv-$(TORCH) PINS=build/torch.txt

gpu:
	@$(if $(wildcard $(STAMP)),$(BIN)/python,$(PYTHON)) -m tests.gpu.run $(ARGS)

emulated: venv-with
	@$(PYTHON) tests/emulator/run.py .venv-$(TORCH)/bin/python -m pytest -m gpu $(RESUME) $(ARGS)

tiers: $(STAMP)
	@$(BIN)/python scripts/tiers.py $(ARGS)

release: $(STAMP)
	@$(BIN)/python scripts/package.py --release $(ARGS)

clean:
	rm -rf $(VENV) .venv-* build dist *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache
