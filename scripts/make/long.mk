# Long checks of today's code, and clusters to play with.

#+ Long checks and labs:
#+   make test-long STAGES="test-slurm gameday"
#+                 only these stages of test-long; LONG_STAGES in scripts/make/long.mk lists all
#+   make test-slurm
#+                 the Slurm script under real Slurm daemons; as root
#+   make test-kube
#+                 the chart and the example jobs on real kubelets; as root, with micromamba or conda
#+   make test-ordinary
#+                 `make demo test` in a fresh copy, under the limits of a small container; needs root
#+   make test-delays
#+                 the quick Python tests while background threads pause at random, to find races
#+   make lab      start a cluster of agents on this machine to play with, in network namespaces
#+   make kube     start Kubernetes with real kubelets, the chart and a job on this machine; needs root
#+   make sim      whole clusters in one process, with faults that a seed chooses; SEED=123 repeats one
#+                 and prints what happened, SEEDS=10000 runs so many (default 500);
#+                 SCENARIO=requeue simulates requeued jobs, and NODES=10000 large ones (docs/contributing/simulation.md)
#+   make test-machines
#+                 boot emulated machines for cgroup v2, NFS, systemd and power cuts; minutes, as root
#+   make gameday  train on four nodes for 15 minutes while faults strike; SEED=7 repeats one (docs/contributing/testing.md)
#+   make soak     train and save for an hour, and draw memory, descriptors and threads
#+   make fuzz     fuzz each parser for a minute; TARGETS=gossip SECONDS_EACH=600 fuzzes one for longer
#+   make sanitize the tests of the unsafe code under AddressSanitizer
#+   make test-hosts
#+                 the trainers' own tests, with tierkeep in place of their files; HOSTS=deepspeed runs one of them
#+   make compare  interrupt generated Trainer, Lightning and Accelerate jobs, and compare them with undisturbed
#+                 ones; SEEDS=1-600 by default, and SEEDS="7 -v" shows the starts of one
#+   make compare-loop
#+                 the same for ckpt.loop in one process, DDP, FSDP2 and JAX; SEEDS=1-200
#+   make compare-managers
#+                 the same for the managers of Orbax and torchtitan on several nodes; SEEDS=1-100, as root
#+   make test-tools
#+                 interrupt LLaMA-Factory, TRL and Ray Train, and compare the weights; ten minutes, as root
#+   make test-pretraining
#+                 interrupt MaxText, torchtitan and Megatron-LM on several nodes, and compare losses and
#+                 weights; as root, with micromamba or conda; PYTEST_ARGS="-k maxtext" runs one of them
#+   make test-loaders
#+                 resume the data loaders of real libraries under ckpt.loop, and check the table in the manual;
#+                 minutes; ROWS='litdata -c end' prints some cells, and ROWS=--write updates the manual
#+   make zoo      resume hundreds of real optimizers, schedulers and modules, and compare with torch.load;
#+                 minutes; OBJECTS='timm/*' runs some of them
#+

.PHONY: nightly-stages test-slurm test-kube test-delays long-rust long-sim long-system long-python test-ordinary sim \
	test-machines test-hosts test-tools test-pretraining test-loaders zoo compare compare-loop compare-managers \
	gameday soak fuzz sanitize lab kube

# Each is a target that also runs by itself.
LONG_STAGES := compare-releases long-rust long-sim long-system long-python test-slurm test-kube test-upgrade gameday \
	test-newest test-hosts test-tools test-pretraining test-loaders compare-loop compare-managers test-oldest \
	test-between test-machines test-packages test-arm test-ordinary

# For .github/workflows/nightly.yml. test-machines needs Debian 12, and test-arm has a workflow on real hardware.
nightly-stages:
	@echo $(filter-out test-machines test-arm,$(LONG_STAGES))

SLURM_TESTS := $(call test-files,slurm)
KUBE_TESTS := $(call test-files,kube kube_faults)

test-slurm: is-root $(SYSTEM) lab-tools slurm develop
	$(BIN)/pytest $(SLURM_TESTS) --junitxml $(REPORTS)/python-slurm.xml $(PYTEST_ARGS)

test-kube: is-root $(SYSTEM) kube-tools compile develop
	$(BIN)/pytest $(KUBE_TESTS) --junitxml $(REPORTS)/python-kube.xml $(PYTEST_ARGS)

test-delays: $(SETUP) develop
	$(CC) -O -shared -fPIC -o build/delays.so scripts/delays.c
	LD_PRELOAD=$(abspath build/delays.so) $(call python-tests,default,--numprocesses 3 --dist loadfile)

long-rust: system-tools
	@export NEXTEST_PROFILE=long TIERKEEP_KILL_TRIALS=1000 TIERKEEP_AGENT_KILLS=300 TIERKEEP_OBJECT_KILLS=300 \
		TIERKEEP_MODEL_CASES=200 TIERKEEP_TEST_RACE_TRIALS=100 TIERKEEP_SWIM_AGENTS=300 PROPTEST_CASES=2000; \
	$(call rust-tests,rust-long,--tests --profile optimized,--include-ignored --skip swim::crowd)

long-sim:
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SEEDS=500
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=requeue SEEDS=2000
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=retention SEEDS=2000
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=speeds SEEDS=500
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=tiers SEEDS=500
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=replicas SEEDS=100
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim SCENARIO=status SEEDS=500
	TIERKEEP_SIM_FIRST=$(TIERKEEP_TEST_SEED) $(MAKE) sim NODES=1000 SEEDS=3

long-system: system-tools $(ZOO) $(NVRX) $(RECIPES) compile wheel
	TIERKEEP_MODEL_CASES=50 $(call python-tests,default,--tier slow --numprocesses 3 --dist loadfile)
	TIERKEEP_NODE_KILLS=40 $(call python-tests,system,--timeout 3600)

long-python: system-tools $(ZOO) $(NVRX) compile wheel
	$(call python-tests,long,$(addprefix --ignore ,python/tests/cluster/test_machines.py $(TOOL_TESTS) \
		$(PRETRAINING_TESTS) $(LOADER_TESTS) $(SLURM_TESTS) $(KUBE_TESTS) $(UPGRADE_TESTS)))

test-ordinary: is-root $(SETUP)
	$(LAB_PYTHON) -m ordinary_machine $(if $(PYTHON),--python $(PYTHON)) make demo test

# The test of each scenario. Any other SCENARIO is taken as the name of a test.
SIM_TEST_faults := under_random_faults
SIM_TEST_requeue := follows_the_resume_policy
SIM_TEST_retention := that_retention_keeps
SIM_TEST_speeds := at_their_own_speeds
SIM_TEST_tiers := with_one_more_tier
SIM_TEST_replicas := for_slow_disk_replicas whose_replicas_are_slow
SIM_TEST_status := can_really_be_resumed
SIM_TEST = $(if $(NODES),a_large_job,$(or $(SIM_TEST_$(or $(SCENARIO),faults)),$(SCENARIO)))

sim:
	$(if $(SEED),TIERKEEP_SIM_SEED=$(SEED)) $(if $(NODES),TIERKEEP_SIM_NODES=$(NODES)) \
		TIERKEEP_SIM_SEEDS=$(or $(SEEDS),$(if $(NODES),20,500)) $(CARGO) test --quiet $(CARGO_FLAGS) \
		--profile optimized --test sim -- --nocapture $(SIM_TEST)

test-machines: $(SETUP) machine-tools wheel
	$(BIN)/pytest python/tests/cluster/test_machines.py --junitxml $(REPORTS)/python-machines.xml $(PYTEST_ARGS)

test-hosts: $(SYSTEM) wheel
	$(BIN)/python python/tests/labs/hosts/run.py $(HOSTS)

TOOL_TESTS := python/tests/attached/test_attach_tools.py python/tests/cluster/test_ray.py

test-tools: $(SETUP) develop lab-tools
	@$(INSTALL_TOOLS) llamafactory trl ray
	$(BIN)/pytest --capture=no $(TOOL_TESTS) --junitxml $(REPORTS)/python-tools.xml $(PYTEST_ARGS)

PRETRAINING_TESTS := $(call test-files,attach_megatron attach_torchtitan contract_of_megatron golden_megatron \
	pretraining_export pretraining_replicator pretraining_trainers)

test-pretraining: $(SETUP) develop lab-tools
	@$(INSTALL_TOOLS) maxtext megatron torchtitan
	TIERKEEP_LAB=require $(BIN)/pytest --capture=no $(PRETRAINING_TESTS) \
		--junitxml $(REPORTS)/python-pretraining.xml $(PYTEST_ARGS)

LOADER_TESTS := $(call test-files,real_loaders)

test-loaders: $(LOADERS) develop
	$(if $(ROWS),set -f; $(LAB_PYTHON) -m loaders $(ROWS),$(BIN)/pytest --capture=no $(LOADER_TESTS) \
		--junitxml $(REPORTS)/python-loaders.xml $(PYTEST_ARGS))

zoo: $(ZOO) develop
	set -f; $(LAB_PYTHON) -m zoo $(OBJECTS)

compare: $(SETUP) develop
	$(LAB_PYTHON) -m comparison --jobs $$(nproc) $(or $(SEEDS),1-600)

compare-loop: $(SETUP) develop
	$(LAB_PYTHON) -m comparison.loop --jobs $$(nproc) $(or $(SEEDS),1-200)

compare-managers: $(SYSTEM) develop lab-tools
	@$(INSTALL_TOOLS) torchtitan
	$(LAB_PYTHON) -m comparison.managers --jobs 2 $(or $(SEEDS),1-100)

gameday: $(SYSTEM) wheel lab-tools faketime
	$(LAB_PYTHON) -m gameday $(if $(SEED),--seed $(SEED)) $(if $(MINUTES),--minutes $(MINUTES))

soak: $(SYSTEM) wheel lab-tools faketime
	$(LAB_PYTHON) -m gameday.soak $(if $(MINUTES),--minutes $(MINUTES))

fuzz:
	fuzz/run.sh $(or $(SECONDS_EACH),60) $(TARGETS)

sanitize:
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/fuzz/instrument.sh ASAN_OPTIONS=detect_leaks=0 \
		cargo test --workspace --exclude tierkeep-python --profile optimized --lib
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/fuzz/instrument.sh ASAN_OPTIONS=detect_leaks=0 \
		cargo test --workspace --exclude tierkeep-python --profile optimized --test core -- \
		guarantees:: reshard:: device:: model::

lab: wheel lab-tools
	$(BIN)/python python/tests/labs/lab.py --nodes $(or $(NODES),4)

kube: kube-tools compile develop
	$(LAB_PYTHON) -m kube --nodes $(or $(NODES),3)
