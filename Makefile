# Set-up and checks. Needs Python 3.10 or newer with pip, venv and headers, and a C compiler; everything else
# goes into .venv. Another Python: make PYTHON=python3.13 build (after `make clean` when .venv exists).
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check
# protoc and cython-lint find the programs that they start by PATH.
WITH_PATH := PATH="$(CURDIR)/$(BIN):$$PATH"
PROTO := $(WITH_PATH) $(BIN)/python proto/generate.py
PYX := $(wildcard src/liftbridge/*.pyx src/liftbridge/*/*.pyx)
PER_MESSAGE := src/liftbridge/client/_publish/per_message
SOURCES := $(PYX) $(PER_MESSAGE).py $(shell find src -name '*.pxd' -o -name '*.pxi' -o -name '*.h') setup.py pyproject.toml
# Tests start hundreds of servers, and a server without cached bytecode takes twice as long to start.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help run build dev screenshots test test-all prebuild test-long mutants torture sim search planted-bugs chaos model sim-bugs fuzz compatibility check docs proto bench bench-check wheel deploy-tools test-deploy clean
.DEFAULT_GOAL := help

help:
	@echo "make run     build, and start a server with an embedded NATS server (liftbridge dev)"
	@echo "make build   create .venv and install liftbridge in it"
	@echo "make test    run the unit tests and a few tests of each feature: 3 to 5 minutes on two cores"
	@echo "make check   format, lint, types, imports, layout, generated code and pages, links"
	@echo "make docs    regenerate the reference pages, and build the manual as a site in build/docs"
	@echo "make clean   remove all build output and .venv, but keep ./data"
	@echo
	@echo "Longer tests, benchmarks and packaging:"
	@echo "make test-all  make test, then the extended suite, with the previous release, other clients and a browser"
	@echo "make test-long  the exhaustive suite, which test-all leaves out, and soak tests at full length"
	@echo "make mutants  list the mutations of MUTANTS='liftbridge.core.raft.quorum.*' that no test detects"
	@echo "make torture test the log under kills, disk errors and power loss, for about an hour"
	@echo "make sim     run the Raft core in SEEDS=10000 simulated clusters"
	@echo "make search  run the real server under faults in virtual time, for MINUTES=60 of CPU time;"
	@echo "             KIND=all, matrix, random, damage, groups, nats, interest, isolation, acked, distance or repeat"
	@echo "make planted-bugs  plant bugs in the real code, and check that each is found; BUGS= selects some"
	@echo "make chaos   run real servers under faults, and check the clients' history;"
	@echo "             KIND=cluster, mirrors, nats, busy-machine or disk"
	@echo "make model   compare real servers with a model over MINUTES=60 of random steps"
	@echo "make sim-bugs  break rules of Raft, and check that the simulation detects each one"
	@echo "make compatibility  run the tests of each documented feature, write docs/reference/compatibility.md"
	@echo "make screenshots  write screenshots of the console to build/console and docs/images; needs Chromium"
	@echo "make fuzz    fuzz every parser of untrusted input for FUZZ_SECONDS=60 each"
	@echo "make proto   generate src/liftbridge/proto from proto/*.proto"
	@echo "make bench   measure this machine (benchmarks/README.md)"
	@echo "make bench-check  compare the server's rate and CPU time with the last release or AGAINST=COMMIT; needs Go"
	@echo "make wheel   build sdist and wheel into dist, and test the wheel in a clean environment"
	@echo "make test-deploy  test deploy/: the package under systemd, the image, the chart (docs/operations/deployment.md)"
	@echo "docs/internals/testing.md explains the long-running tests."

run: build
	$(BIN)/liftbridge dev

# Compile the bytecode now, because a server that cannot cache it takes twice as long to start.
build: $(VENV)/.built
	@$(BIN)/python -m compileall -q src/liftbridge

dev: $(VENV)/.test $(VENV)/.check

$(VENV)/.made:
	@echo "Creating a Python environment in $(VENV)."
	$(PYTHON) -m venv $(VENV)
	$(PIP) install --quiet "pip>=25.1"
	touch $@

$(VENV)/.built: $(VENV)/.made $(SOURCES)
	@echo "Installing the dependencies and compiling the extensions. The first time, that takes a few minutes."
	$(PIP) install --editable .
	touch $@

# The tests import few of these packages' modules, and compiling all of them would take most of the time.
$(VENV)/.test: $(VENV)/.built
	$(PIP) install --quiet --no-compile --group test --group proto
	touch $@

$(VENV)/.check: $(VENV)/.built
	$(PIP) install --quiet --group check --group proto --group wheel
	touch $@

$(VENV)/.docs: $(VENV)/.built
	$(PIP) install --quiet --group docs
	touch $@

# The tests of a file stay together, because they share servers, and tests/conftest.py orders the files. Tests often
# wait for their servers, so there are more workers than cores. With many more, tests that compute would time out.
CORES := $(shell getconf _NPROCESSORS_ONLN)
PYTEST_BY_FILE = $(BIN)/python -m pytest --numprocesses $(WORKERS) --dist loadfile --no-loadscope-reorder

# Folders and marks decide the suite of a test (tests/support/suites.py).
test: WORKERS = $(shell expr $(CORES) + 2)
test: build $(VENV)/.test
	$(PYTEST_BY_FILE) --suite quick

# The long tests get fewer workers, because many of them keep a whole cluster busy.
test-all: WORKERS = $(shell expr $(CORES) + 4)
test-all: test prebuild
	$(PYTEST_BY_FILE) --suite extended -m "not long"
	$(BIN)/python -m pytest --numprocesses 3 --suite extended -m long

prebuild: $(VENV)/.test
	@$(BIN)/python tests/support/prebuild.py

test-long: export LIFTBRIDGE_TEST_LONG_SCENARIOS = 1
test-long: WORKERS = $(CORES)
test-long: build $(VENV)/.test
	$(PYTEST_BY_FILE) -m "long or soak or hypothesis or exhaustive or sample"

MUTANTS ?= liftbridge.core.raft.*
mutants: $(VENV)/.test
	$(PIP) install --quiet --group mutation
	$(BIN)/mutmut run '$(MUTANTS)' >/dev/null
	$(BIN)/mutmut results | grep -E ': (survived|no tests|timeout|suspicious)' || echo "every mutant was detected"

# Each round draws its own seed. Set LIFTBRIDGE_TORTURE_SEED to repeat a run.
torture: export LIFTBRIDGE_TORTURE_ROUNDS ?= 50
torture: $(VENV)/.test
	$(BIN)/python -m pytest -v -rP tests/log/test_log_disk.py tests/log/test_log_power_loss.py \
	  tests/log/test_log_kill_everywhere.py tests/log/test_log_errors_everywhere.py tests/log/test_log_open_files.py \
	  tests/log/test_log_begin_disk.py tests/log/test_log_kill9.py tests/log/test_log_machine.py \
	  tests/log/test_log_compaction_machine.py tests/log/test_log_replica.py \
	  tests/sim/test_sim_consensus.py

# The seeds rotate through the profiles. Runs are deterministic, so raise FIRST to explore new ones.
SEEDS ?= 10000
FIRST ?= 0
sim: build
	$(BIN)/python tests/sim/simulate.py --seed $(FIRST) --seeds $(SEEDS)

# MINUTES is the CPU time of all workers together, and 0 means no limit. A search continues where the last one stopped.
search planted-bugs: MINUTES = 60
search planted-bugs: WORKERS ?= $(CORES)
search: KIND = all
search: $(VENV)/.test
	tests/python tests/virtual/search.py $(KIND) --minutes $(MINUTES) --workers $(WORKERS) --lines \
	  $(if $(SEED),--seed $(SEED)) $(if $(ONLY),--only '$(ONLY)') $(if $(FAILURES),--failures $(FAILURES))

planted-bugs: $(VENV)/.test
	tests/python tests/planted/hunt.py --minutes $(MINUTES) --workers $(WORKERS) $(if $(SEARCH),--search) $(BUGS)

# Each kind is a program in tests/system/chaos, whose --help has its options and their defaults.
CHAOS_cluster = chaos $(if $(SERVERS),--servers $(SERVERS)) $(if $(PROFILE),--profile $(PROFILE))
CHAOS_mirrors = mirrors
CHAOS_nats = nats_failures $(if $(RESTARTS),--restarts $(RESTARTS))
CHAOS_busy-machine = busy_machine
CHAOS_disk = disk_faults $(if $(SYSTEM),--system $(SYSTEM))
chaos: KIND = cluster
chaos: $(VENV)/.test
	$(if $(CHAOS_$(KIND)),,$(error KIND must be cluster, mirrors, nats, busy-machine or disk))
	tests/python -m chaos.$(CHAOS_$(KIND)) $(if $(MINUTES),--minutes $(MINUTES)) \
	  $(if $(FAULTS),--faults $(FAULTS)) $(if $(TLS),--tls) $(if $(SEED),--seed $(SEED)) $(if $(ONLY),--only $(ONLY)) \
	  $(if $(SERVER_SOURCE),--server-source $(SERVER_SOURCE))

model: MINUTES = 60
model: $(VENV)/.test
	tests/python -m model.long_run --minutes $(MINUTES)

sim-bugs: $(VENV)/.test
	$(BIN)/python tests/sim/sensitivity.py

screenshots: $(VENV)/.test
	$(PIP) install --quiet --group browser
	tests/python tests/console/screenshots.py

compatibility: $(VENV)/.test
	$(BIN)/python tests/system/conformance/compatibility.py docs/reference/compatibility.md

# If atheris has no wheel for this platform or clang is missing, fuzzer.py reports it.
fuzz: $(VENV)/.test
	$(PIP) install --quiet --only-binary atheris --group fuzz || true
	$(BIN)/python tests/system/fuzz/fuzzer.py

check: dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m pytest --suite layout
	$(WITH_PATH) $(BIN)/cython-lint src/liftbridge
	$(PROTO) --check
	$(BIN)/python sdk/generate_reasons.py --check
	$(BIN)/python docs/generate.py --check
	$(BIN)/python docs/links.py

docs: $(VENV)/.docs
	$(BIN)/python docs/generate.py
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build
	@echo "To browse and search it: $(BIN)/python -m http.server --bind 127.0.0.1 --directory build/docs"

proto: $(VENV)/.check
	$(PROTO)
	$(BIN)/python sdk/generate_reasons.py

bench: build
	$(BIN)/python benchmarks/run.py

# Not part of the tests, because it takes minutes and needs the machine for itself (benchmarks/README.md).
bench-check: build $(VENV)/.test
	$(BIN)/python benchmarks/check.py $(if $(AGAINST),--against '$(AGAINST)')
	$(BIN)/python benchmarks/steps.py --share 0.1 --partitions 300 --most 10 --only "PublishAsync, never" --only "replay, always"

wheel: $(VENV)/.check
	$(BIN)/python .ci/wheel.py

# tests/system/deploy skips the tests whose tools are missing. Prometheus comes from `apt install prometheus`.
deploy-tools: $(VENV)/.test
	$(PIP) install --quiet --group deploy
	$(WITH_PATH) command -v helm || GOBIN="$(CURDIR)/$(BIN)" go install helm.sh/helm/v3/cmd/helm@v3.21.4
	$(WITH_PATH) command -v actionlint || GOBIN="$(CURDIR)/$(BIN)" go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12

test-deploy: export LIFTBRIDGE_TEST_LONG_SCENARIOS = 1
test-deploy: deploy-tools
	$(BIN)/python -m pytest -rs tests/system/deploy

clean:
	rm -rf $(VENV) build dist src/liftbridge.egg-info
	rm -f $(PYX:.pyx=.c) src/liftbridge/*.so src/liftbridge/*/*.so $(PER_MESSAGE).c $(PER_MESSAGE).*.so
