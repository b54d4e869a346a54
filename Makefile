# Two commands matter: `make demo` and `make test`. Both set up what they need.
CARGO ?= cargo
export CARGO_TERM_COLOR ?= auto
# Faster from nothing. While you change code, `export CARGO_INCREMENTAL=1` or use cargo directly.
export CARGO_INCREMENTAL ?= 0

# The demos and the tests select the same packages and features, so that cargo builds each crate once for all of them.
# Any example in the selection turns on the features that the tests need.
WORKSPACE = --workspace --features quartermaster/otel
BUILD_PROGRAMS = $(CARGO) build $(WORKSPACE) --bins --examples

TARGET = $(or $(CARGO_TARGET_DIR),target)
SLOW_TESTS = $(if $(filter 1,$(QM_REQUIRE_ALL)),$(if $(QM_LONG),,--ignore-default-filter))

.PHONY: demo demo-node bench figures test test-long simulate check build package deb docs pictures fuzz

build:
	$(CARGO) build --release --workspace --bins

# A real broker, 200 emulated servers and the provisioner, live; exit code 0 only if all were provisioned.
demo:
	@tools/prepare demo
	$(CARGO) build $(WORKSPACE) --bin quartermaster --example quartermaster-lab
	@QM_NATS_SERVER="$$(tools/get-nats-server)" && export QM_NATS_SERVER && \
	  "$(TARGET)/debug/examples/quartermaster-lab" demo $(DEMO_ARGS)

# Two machines of a mesh on this one: broker, vault, engines and clients, live; exit code 0 only if all of it was seen.
demo-node:
	@tools/prepare demo
	$(BUILD_PROGRAMS)
	@QM_NATS_SERVER="$$(tools/get-nats-server)" && export QM_NATS_SERVER && \
	  "$(TARGET)/debug/quartermaster-lab" demo-node $(DEMO_ARGS)

# Measures on this machine: the parts alone (criterion, a minute or two), then 1,000 servers with everything real, three times.
bench: build
	@$(CARGO) bench --bench codec --bench work -- --warm-up-time 0.3 --measurement-time 1
	@QM_NATS_SERVER="$$(tools/get-nats-server)" && export QM_NATS_SERVER && \
	  "$(TARGET)/release/quartermaster-lab" bench $(BENCH_ARGS)

# The tables of docs/performance.md. With the Choria Provisioner beside them: make figures AGAINST=/opt/choria-provisioner
figures: build
	@QM_NATS_SERVER="$$(tools/get-nats-server)" && export QM_NATS_SERVER && \
	  "$(TARGET)/release/quartermaster-lab" figures $(if $(AGAINST),--against '$(AGAINST) --config {config} --choria-config {choria_config}') \
	    $(if $(OLDER),--older '$(OLDER)') $(if $(TABLES),--tables '$(TABLES)') $(if $(RUNS),--runs '$(RUNS)')

# What people install, into target/packages: a .deb, an .rpm, a tarball with static programs, and the Helm chart.
# It ends with a short run of the packaged programs, because they are linked differently from those of the tests.
package:
	@tools/prepare package
	@tools/make-packages
	@tools/try-package "$(or $(OUTPUT),target/packages)"

# The same into target/debian; prints only the path of the .deb.
deb:
	@OUTPUT=target/debian tools/make-packages >&2 && ls "$$PWD"/target/debian/*.deb

# The documentation as a web site, into target/docs. For a public copy: make docs SITE_URL=https://docs.example.net/quartermaster
docs:
	@tools/make-docs

# The screenshots of the documentation. Needs Chromium.
pictures:
	@QM_PICTURES="$$PWD/docs/pictures" $(MAKE) test TEST_ARGS="--ignore-default-filter --run-ignored all pictures_for_the_docs an_admin_invites an_admin_reprovisions web::slow::mesh"

# Fuzzes everything that reads untrusted input, 300 seconds for each body of fuzz/fuzz_targets/body.rs.
# For some of them, or another time: make fuzz FUZZ="60 names tokens"
fuzz:
	@tools/fuzz $(FUZZ)

# The tests that can run on this machine, without those whose module or name says `slow`. The last lines name those that
# can't run. With QM_REQUIRE_ALL=1 these fail, and the slow ones run too.
# Tests make actors panic, and printing a backtrace takes so long on a busy machine that they would count as stuck instead.
# They start Python a thousand times, which is much faster in an empty environment. That lies outside of the checkout,
# because the path in a `#!` line can't have spaces.
# A failing `facter` there keeps Quartermaster and Choria from starting Puppet's hundreds of times to look up the domain.
test:
	@tools/prepare test
	@umask 022; QM_NATS_SERVER="$$(tools/get-nats-server)" || exit; export QM_NATS_SERVER; \
	  export QM_PYTHON_WITH_PIP="$$(command -v python3)"; \
	  python="$$(mktemp -d)" && chmod 755 "$$python" || exit; trap 'rm -rf "$$python"' EXIT; \
	  python3 -m venv --without-pip "$$python" >/dev/null 2>&1; \
	  mkdir -p "$$python/bin" && ln -s /bin/false "$$python/bin/facter"; \
	  $(BUILD_PROGRAMS) $(if $(TEST_ARGS),,--tests) && \
	  $(CARGO) test --quiet $(WORKSPACE) --doc && \
	  PATH="$$python/bin:$$PATH" RUST_BACKTRACE=0 tools/run-tests $(WORKSPACE) $(SLOW_TESTS) $(TEST_ARGS)

# Months in simulated time, with an optimised build; see tests/simulation/README.md.
SEEDS = 0-199,1000-1023
simulate:
	@QM_SEEDS='$(SEEDS)' QM_PLAN='$(PLAN)' QM_SHRINK='$(SHRINK)' RUST_BACKTRACE=0 \
	  $(CARGO) test --profile simulation --test simulation -- --exact --ignored --nocapture runs::chosen_months

# The same tests with many more rounds and servers, and tests that are ignored because they are long. Failures print the seed of their run.
test-long: $(if $(TEST_ARGS),,simulate)
	$(CARGO) check --quiet --locked --manifest-path fuzz/Cargo.toml --target-dir target/fuzz
	@export PROPTEST_RNG_SEED="$${PROPTEST_RNG_SEED:-$$(date +%s)}"; echo "PROPTEST_RNG_SEED=$$PROPTEST_RNG_SEED"; \
	  QM_LONG=1 QM_NODE_KILLS=200 $(MAKE) test TEST_ARGS="--profile long --all-targets --run-ignored all $(TEST_ARGS)"

# What a change must pass before it is read: format, lints, documentation, licences and advisories.
# With an example, the dependencies have the same features for `doc` as for `clippy`, and are checked only once.
check:
	$(CARGO) fmt --all --check
	@if command -v gofmt >/dev/null; then unformatted="$$(gofmt -l tests/choria/lab)" && test -z "$$unformatted" || { echo "gofmt: $$unformatted"; exit 1; }; fi
	$(CARGO) clippy $(WORKSPACE) --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(WORKSPACE) --lib --example counter-provider --example provision-provider --no-deps --document-private-items
	@tools/lint
	@tools/deny
