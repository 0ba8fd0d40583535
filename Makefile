# Everything sets itself up on a fresh machine: `make demo`, `make test`.
PYTHON ?= python3
BIN := .venv/bin
STAMP := .venv/.up-to-date
LONG_STAMP := .venv/.long-up-to-date
LOADER_LIBRARIES := .venv/loader-libraries
RUN := $(BIN)/python -m
# pip compiles on one core. Some packages contain files for other versions of Python, which do not compile.
# Few files of the excluded folders are ever imported, so Python compiles those at their first use.
RARELY_USED := tests?|transformers/models|diffusers/pipelines|plotly/graph_objs|ray/rllib|ray/data
COMPILE := $(RUN) compileall -qq -j 0 -x '/($(RARELY_USED))/' .venv/lib || true
SUITES := extended direct reverts architectures tutorials scripts node unattended frameworks benchmarks gpu emulated installs windows slurm kubernetes ray
# The emulated CUDA device needs a C++ compiler, and the network tests need iproute2, nftables and two proxies.
# systemd only verifies the example unit.
SYSTEM_PACKAGES := g++ iproute2 nftables tinyproxy-bin microsocks systemd
SIMULATIONS := tests/fault_simulation tests/pairs tests/recipes
LONG := long and not regression and not extended
# The stages of `make test-all` that follow those of .ci/run. The libraries of venv-long slow down every process, so
# they are installed late. The simulations run in virtual time, so they can make do with the CPU time that is left.
REMAINING_STAGES := "background: make emulator" "make test-medium" "make venv-long loader-libraries" \
	"idle: make test-simulation" "make test-long" "make test-alone" "make test-extra SUITE=emulated"
# Tests start hundreds of processes, and each would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: system-packages venv venv-long loader-libraries emulator demo wheel docs lint clean
.PHONY: test test-regression test-medium test-long test-alone test-simulation test-all test-remaining test-times test-extra
.PHONY: $(addprefix suite-,$(SUITES))

system-packages:  ## install the Debian packages that the tests need; needs root if one is missing
	test "$$(dpkg-query -W -f '$${db:Status-Status}\n' $(SYSTEM_PACKAGES) 2>/dev/null | grep -cx installed)" -ge $(words $(SYSTEM_PACKAGES)) || \
		(apt-get update -q && apt-get install -qy --no-install-recommends $(SYSTEM_PACKAGES))

venv: $(STAMP)

$(STAMP): pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(RUN) pip install --quiet --upgrade pip
	$(RUN) pip install --quiet --no-compile -c constraints.txt -e '.[dev]'
	$(COMPILE)
	touch $@

venv-long: $(LONG_STAMP)  ## add the libraries that only the long tests need

$(LONG_STAMP): $(STAMP)
	$(RUN) pip install --quiet --no-compile -c constraints.txt -e '.[dev,dev-long]'
	$(COMPILE)
	touch $@

loader-libraries: $(LOADER_LIBRARIES)/.up-to-date  ## Mosaic Streaming, LitData, WebDataset and torchdata, for tests/loaders

$(LOADER_LIBRARIES)/.up-to-date: tests/loaders/requirements.txt | $(STAMP)
	rm -rf $(LOADER_LIBRARIES)
	$(RUN) pip install --quiet --no-deps --target $(LOADER_LIBRARIES) -r $<
	touch $@

emulator: $(STAMP)  ## compile the emulated CUDA device now, instead of at its first use
	$(BIN)/python tests/cuda_emulator --version

demo: $(STAMP)  ## a syncer and two learners train a small model; under 5 minutes on 2 cores
	$(BIN)/python examples/demo.py

test: $(STAMP)  ## the unit tests, one real run through each integration, and a few simulation seeds
	$(RUN) pytest -m quick -n 2 --dist worksteal

test-regression: $(STAMP)  ## a Trainer and a loop through a kill over RPC, the stored runs, and the named seeds
	$(RUN) pytest -m regression -n 3 --dist worksteal --timeout 1800 $$($(BIN)/python tests/support/regression.py)

test-medium: $(STAMP)  ## the other tests that are not long
	$(RUN) pytest -m "not long and not quick and not regression" -n 3 --dist worksteal

test-long: venv-long loader-libraries  ## what is too long for `make test-medium`
	$(RUN) pytest -m "$(LONG) and not alone" -n 3 --dist worksteal $(addprefix --ignore=,$(SIMULATIONS))

test-alone: venv-long  ## the long tests that cannot share the CPU
	$(RUN) pytest -m "$(LONG) and alone" $(addprefix --ignore=,$(SIMULATIONS))

test-simulation: $(STAMP)  ## the ranges of seeds and the pinned pairs, in virtual time
	$(RUN) pytest -m "$(LONG)" -n 2 --dist worksteal --timeout 5400 $(SIMULATIONS)

test-all: system-packages  ## .ci/run and then the remaining stages; needs root and Hub models
	.ci/run $(REMAINING_STAGES)

test-remaining: system-packages $(STAMP)  ## what `make test-all` adds to .ci/run
	TESTS_FAIL_ON_SKIP=1 $(BIN)/python tests/stages.py $(REMAINING_STAGES)

test-times: $(STAMP)  ## list the CPU time of the stages that have run, and of their costliest tests
	$(BIN)/python tests/stages.py

test-extra:  ## one of the suites below, as in `make test-extra SUITE=ray`
	$(if $(filter $(SUITE),$(SUITES)),,$(error Set SUITE to one of: $(SUITES)))
	$(MAKE) $(addprefix suite-,$(SUITE))

suite-extended: venv-long  ## the long tests for which `make test-all` has no time; needs root and Hub models
	$(RUN) pytest -m extended

suite-direct: $(STAMP)  ## the fault, chaos and replay tests of whole runs on the direct transport, and chaos on a mixed run
	TESTS_TRANSPORT=direct $(RUN) pytest -n 2 --dist worksteal tests/cli/test_chaos.py tests/cli/tools/test_replay_command.py \
		$(addprefix tests/distributed/faults/test_,faults.py syncer_kills.py shard_kills.py chaos_network.py)
	$(RUN) pytest -rP --show-capture=stdout tests/cli/check_mixed_chaos.py

suite-reverts: $(STAMP)  ## check that the conformance tests and the simulation fail when a behavior that they guard is removed
	$(RUN) pytest -n 2 --dist worksteal tests/conformance/check_reverts.py tests/fault_simulation/check_reverted_fixes.py tests/pairs/check_reverted_rules.py \
		tests/recipes/check_reverted_fixes.py

suite-architectures: $(STAMP)  ## train a tiny model of every type in Transformers on two learners, and reload it
	$(BIN)/python tests/architectures

suite-tutorials: $(STAMP)  ## follow the tutorials through a kill, a resume and a run on two hosts; needs a Hub model
	$(RUN) pytest tests/examples/check_readme.py tests/examples/check_tutorials.py

suite-scripts: venv-long  ## seven kinds of unedited scripts with Hub models, each with a killed learner
	$(RUN) pytest -rP --show-capture=stdout tests/dropin/all_scripts.py

suite-node: $(STAMP)  ## a learner with 8 ranks and 32 workers is preempted and resumes; needs a Hub tokenizer
	$(RUN) pytest -rP --show-capture=stdout tests/distributed/check_full_node.py

suite-unattended: $(STAMP)  ## a run survives four kinds of faults, and the advice in its summary repairs the model
	$(RUN) pytest -rP --show-capture=stdout tests/distributed/check_unattended.py

suite-frameworks: $(STAMP)  ## install LLaMA-Factory, ms-swift and Axolotl, and train with each; needs a Hub tokenizer
	$(RUN) pip install --quiet uv
	$(RUN) pytest -rP --show-capture=stdout tests/frameworks/check_frameworks.py

suite-benchmarks: $(STAMP)  ## run the benchmarks at a small size; needs root, a Hub model and the package dict-gcide
	$(RUN) pytest -n 2 --dist worksteal tests/benchmarking/slow_benchmarks.py tests/benchmarking/test_benchmarks.py

suite-gpu: $(STAMP)  ## needs one GPU and no network; under 5 minutes; checks that need two GPUs or the Hub skip
	$(BIN)/python -c "import torch; torch.zeros(1).cuda()"
	$(RUN) pytest -n 4 --dist worksteal tests/gpu/test_*.py tests/gpu/real_kernels.py

suite-emulated: venv-long  ## the GPU tests on an emulated CUDA device; needs g++ and a Hub model
	$(BIN)/python tests/cuda_emulator -m pytest -n 2 --dist worksteal tests/gpu tests/cuda_emulator/check_safeguards.py

suite-installs: $(STAMP)  ## train with the committed code on conda-forge's Python, the lower bounds and the newest releases
	$(RUN) pip install --quiet uv
	$(BIN)/python tests/platforms/check_installs.py

suite-windows: $(STAMP)  ## a Windows learner under Wine trains beside a Linux one; needs micromamba, and root to install Wine
	command -v wine || (apt-get update -q && apt-get install -qy --no-install-recommends wine wine64 binutils)
	$(RUN) pip install --quiet uv
	$(RUN) pytest tests/platforms/check_windows.py

suite-slurm: $(STAMP)  ## run examples/cluster/slurm on a private three-node Slurm; requires root
	PATH="$(abspath $(BIN)):$$PATH" bash tests/platforms/check_slurm.sh

suite-kubernetes: $(STAMP)  ## the Helm chart on an API server, and its pods in namespaces; needs root and micromamba
	$(RUN) pytest -rP --show-capture=stdout tests/platforms/check_kubernetes.py

suite-ray: $(STAMP)  ## Ray clusters in network namespaces, with a Hub model; needs root
	$(RUN) pip install --quiet -c constraints.txt -e '.[dev,ray]'
	$(RUN) pytest tests/launcher/test_ray.py tests/launcher/ray_scenarios.py

wheel: $(STAMP)  ## dist/*.whl, for pip install
	$(BIN)/hatchling build -t wheel

docs: $(STAMP)  ## regenerate the reference pages and build the manual into site/
	$(RUN) pip install --quiet -c constraints.txt -e '.[docs]'
	$(BIN)/python docs/tools/reference.py
	$(RUN) mkdocs build

lint: $(STAMP)
	$(RUN) ruff check .
	$(RUN) ruff format --check .
	$(RUN) mypy

clean:
	rm -rf .venv .pytest_cache .mypy_cache .ruff_cache .hypothesis
