define HELP
make cluster     start 3 masters, 2 nodes and a sample application here; OPTIMIZED=1 uses the optimized binary
make chaos       kill, partition and freeze real masters under load, and check the results
make compare     put the same loads on hactl and on Kubernetes, and print the results
make test        run the tests; SUITE=control selects a crate, and FILTER=text selects tests by name
make clean       remove the cluster of `make cluster`
make build       build the optimized binary
make release     build the files that install hactl on other machines, in dist/
make site        build the documentation as a site with search, in site/
make setup       install everything that `cargo build` and `cargo test` need

Each target installs what it needs on Debian or Ubuntu, as root or with sudo. docs/internals/testing.md has the other targets.
endef

SHELL := /bin/sh
DIR ?= $(HOME)/.hactl/local
MASTERS ?= 3
NODES ?= 2

ifneq ($(filter-out 0 1,$(OPTIMIZED)),)
$(error OPTIMIZED must be 0 or 1, not "$(OPTIMIZED)")
endif

# One build cache for all checkouts. deploy/setup makes it cargo's default too.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/hactl/target
# Debian leaves the folders of nft, blkid and mkfs out of a user's PATH.
export PATH := $(HOME)/.cargo/bin:$(PATH):/usr/sbin:/sbin
PROFILE = $(if $(filter 1,$(OPTIMIZED)),release,debug)
HACTL = $(CARGO_TARGET_DIR)/$(PROFILE)/hactl
# Without `--package`, dependencies get the features that the tests use; see tests/workspace-hack.
BUILD_debug = cargo build --locked --bin hactl
BUILD_release = cargo build --locked --release --package hactl --bin hactl
MINUTES_debug = 20
MINUTES_release = 30
# The cluster's processes need root, because they use Docker and write firewall rules.
ROOT = $(shell [ "$$(id -u)" = 0 ] || echo sudo -E)

.PHONY: help setup build cluster chaos test-fast test test-long lint doc site recording deny fuzz bench compare release image clean
# The tests measure times, so no two targets may run side by side.
.NOTPARALLEL:

help:
	@: $(info $(HELP))

setup:
	@sh deploy/setup compiler cluster tests rocksdb

build:
	@sh deploy/setup compiler rocksdb
	$(BUILD_release)

cluster:
	@echo "This installs the compilers, Docker and kubectl if they are missing, builds hactl, starts $(MASTERS) masters and $(NODES) nodes"
	@echo "on this machine, and deploys a sample application. The first run takes about $(MINUTES_$(PROFILE)) minutes on two cores."
	@[ $(PROFILE) = release ] || echo "The binary is not optimized. To measure speed or memory, use \`make cluster OPTIMIZED=1\`."
	@sh deploy/setup compiler cluster rocksdb
	$(BUILD_$(PROFILE))
	$(ROOT) $(HACTL) local up --masters $(MASTERS) --nodes $(NODES) --dir $(DIR)
	@$(ROOT) sh deploy/sample $(HACTL) $(DIR)

chaos:
	@sh deploy/setup compiler network rocksdb
	$(BUILD_$(PROFILE))
	cargo build --locked --bin chaos
	$(ROOT) $(CARGO_TARGET_DIR)/debug/chaos tour --hactl $(HACTL)

test-fast: setup
	@python3 tests/run-suites fast $(FILTER)

test: setup
	@python3 tests/run-suites all $(FILTER)

# The script reads SUITE, FILTER, SKIP, BINARY and OLD from the environment.
test-long: setup
	@sh tests/run-long

lint:
	@sh deploy/setup compiler lint
	sh tests/lint/run
	cargo fmt --all --check
	cargo clippy --all-targets --locked -- -D warnings

doc:
	@sh deploy/setup compiler
	RUSTDOCFLAGS='-D warnings' cargo doc --no-deps --document-private-items --locked

MDBOOK_VERSION = 0.5.2
MDBOOK_DIR = $(CARGO_TARGET_DIR)/tmp/mdbook-$(MDBOOK_VERSION)

site:
	@sh tests/support/install-conda $(MDBOOK_DIR) mdbook=$(MDBOOK_VERSION)
	$(MDBOOK_DIR)/bin/mdbook build
	@echo "Open site/index.html in a browser."

recording: setup
	cargo build --locked --bins
	$(ROOT) tests/recording/record $(or $(BINARY),$(CARGO_TARGET_DIR)/debug/hactl)

deny:
	@sh deploy/setup compiler
	@command -v cargo-deny >/dev/null || cargo install --locked cargo-deny
	cargo deny --locked check

TARGET ?= json
MINUTES ?= 10

fuzz:
	@sh deploy/setup compiler
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/src/apiserver/fuzz/rustc cargo build --locked --workspace --features apiserver/fuzz --bin fuzz
	$(CARGO_TARGET_DIR)/debug/fuzz $(TARGET) $(MINUTES)

bench: build
	cargo build --locked --release --package hactl --package hactl-bench --bin hactl-bench

compare: $(if $(BINARY),,build)
	@sh deploy/setup compare
	@$(ROOT) python3 tests/compare/run --binary $(or $(BINARY),$(CARGO_TARGET_DIR)/release/hactl) \
		$(if $(KUBERNETES),--kubernetes $(KUBERNETES)) $(if $(PARTS),--parts $(PARTS)) $(if $(filter 1,$(SHORT)),--short)

release:
	@sh deploy/setup compiler packaging $(if $(BINARY),,rocksdb)
	sh deploy/release/build dist $(BINARY)

image: build
	@sh deploy/setup cluster packaging
	sh deploy/image $(CARGO_TARGET_DIR)/release/hactl | $(ROOT) docker import --change 'ENTRYPOINT ["hactl"]' - hactl

# Either binary can remove the cluster. The newer one is the one that started it.
clean: NEWEST = $(shell ls -t $(CARGO_TARGET_DIR)/debug/hactl $(CARGO_TARGET_DIR)/release/hactl 2>/dev/null | head -n 1)
clean:
	@$(if $(NEWEST),$(ROOT) $(NEWEST) local down --delete --dir $(DIR),echo "hactl is not built, so nothing was removed.")
