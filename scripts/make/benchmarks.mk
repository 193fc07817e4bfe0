# Benchmarks. `make bench` itself is in the Makefile.

#+ Benchmarks:
#+   make bench    build with the `dist` profile, measure it beside a copy and other tools, and write
#+                 benches/RESULTS.md; 11 minutes after the build, wants 10 GiB of free memory and a quiet machine.
#+                 BENCH_WHEEL=FILE or BENCH_WHEEL=installed builds nothing; BENCH_ARGS=--help lists the options
#+   make bench-wide
#+                 each feature beside its baseline, on inputs that a seed chooses; takes BENCH_WHEEL and BENCH_ARGS
#+   make bench-lost-time
#+                 the time that a job loses to crashes and lost nodes, beside other tools; 11 minutes after
#+                 the build, wants root and a quiet machine; takes BENCH_WHEEL and BENCH_ARGS
#+   make bench-failures
#+                 what each kind of failure costs under torchrun; 10 minutes after the build, wants root
#+   make bench-managers
#+                 saves and resumes beside those of Orbax and torchtitan; wants root and 16 GB of free memory
#+   make bench-nodes
#+                 measure between nodes, in network namespaces: half an hour, wants root, 12 GiB of
#+                 free memory and a quiet machine; prints JSON
#+   make bench-object
#+                 uploads and downloads beside boto3, awscli and s3fs, against a real server on this
#+                 machine, and what training loses beside an upload at a limit; 20 minutes,
#+                 15 GiB of disk; prints JSON
#+   make bench-compress
#+                 the codec of chunks beside zstd and ZipNN, on a GPT that it trains first; some
#+                 minutes; prints JSON
#+

.PHONY: bench-package bench-wide bench-lost-time bench-failures bench-managers bench-nodes bench-object bench-compress

$(BENCH): $(SYSTEM) benches/suite/requirements.txt
	@rm -rf $(VENV)/bench
	@$(INSTALL) --no-deps --target $(VENV)/bench --requirement benches/suite/requirements.txt
	@touch $@

# The wheel is unpacked into a folder of its own, so the tests keep their build. It gets bytecode as from pip,
# because the time of its import counts.
bench-package: $(BENCH)
	@rm -rf build/bench/package
ifeq ($(BENCH_WHEEL),)
	@rm -rf build/bench/wheel
	$(BIN)/maturin build --profile dist --locked $(QUIET) --manifest-path python/Cargo.toml \
		--interpreter $(BIN)/python --auditwheel skip --out build/bench/wheel
endif
ifneq ($(BENCH_WHEEL),installed)
	@$(INSTALL) --no-cache --no-deps --compile-bytecode --target build/bench/package $(or $(BENCH_WHEEL),build/bench/wheel/*.whl)
endif

BENCH_PYTHON := PYTHONPATH=$(abspath build/bench/package):$(abspath $(VENV)/bench) $(BIN)/python

bench-wide: bench-package
	$(BENCH_PYTHON) benches/suite/wide.py $(BENCH_ARGS)

bench-lost-time: lab-tools bench-package nvrx
	$(subst PYTHONPATH=,PYTHONPATH=$(abspath $(VENV)/nvrx):,$(BENCH_PYTHON)) benches/lost_time/run.py $(BENCH_ARGS)

bench-failures: lab-tools bench-package
	$(BENCH_PYTHON) benches/lost_time/failures.py $(BENCH_ARGS)

bench-managers: lab-tools bench-package
	@$(INSTALL_TOOLS) torchtitan
	$(BENCH_PYTHON) benches/managers/run.py $(BENCH_ARGS)

bench-nodes: wheel lab-tools
	@command -v openssl >/dev/null || { echo "error: openssl is needed; on Debian: apt-get install openssl" >&2; exit 1; }
	$(BIN)/python benches/nodes/peers.py
	$(BIN)/python benches/nodes/training.py
	$(BIN)/python benches/nodes/detection.py

bench-object: $(SYSTEM) wheel
	$(BIN)/python -m pip install --quiet --requirement benches/bucket/requirements-object.txt
	$(BIN)/python benches/bucket/object.py
	$(BIN)/python benches/bucket/uploading.py

bench-compress: $(SETUP)
	$(BIN)/python -m pip install --quiet --requirement benches/bucket/requirements-compress.txt
	cargo build --quiet --release --package tierkeep-benches --bin bench-compress
	$(BIN)/python benches/bucket/compress.py
