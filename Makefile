# make cluster   build hactl, start a highly available cluster on this machine, deploy the sample application
# make build     only build the optimized binary
# make test      every test of the workspace; with FILTER=text, those whose name contains the text
# make test-pure the tests of the pure crates (objects, state, control), which need no Docker, RocksDB or root; takes FILTER
# make lint      check the format and the lints
# make doc       build the API documentation; warnings are errors
# make deny      check the dependencies' licenses, sources and advisories with cargo-deny (needs the internet)
# make test-stability   restart, kill and stop hactl under a database for 12 minutes, then power a machine off (chaos/README.md)
# make test-upgrade   run `hactl cluster upgrade` under a database, with crashing binaries too; takes OLD and NEW (chaos/README.md)
# make test-hosts   run hactl behind ufw, firewalld and nftables, and upgrade Docker under it (docs/networking.md)
# make test-operators   run Traefik, a kopf operator and a kube-rs operator as pods through a leader failover (CONTRIBUTING.md)
# make test-peers   run Prometheus and kube-scheduler against a cluster (CONTRIBUTING.md)
# make fuzz      look for inputs that break the decoder TARGET, for MINUTES (docs/internals/fuzzing.md)
# make setup     only install what the two need (Debian, Ubuntu; as root or with sudo)
# make release   the release files in dist/; takes HACTL_RELEASE_URL, and BINARY to package a static binary (docs/installation.md)
# make test-install   run the commands of docs/quick-start.md and docs/installation.md on new machines, with the files in dist/
# make image     the image `hactl` for docker-compose.yml, of the program built here
# make clean     stop the cluster, remove its data and pods

SHELL := /bin/sh
DIR ?= $(HOME)/.hactl/local
MASTERS ?= 3
NODES ?= 2

# One build cache for all checkouts.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/hactl/target
# One RocksDB for all profiles. The directory's name changes with the version and with the script that compiles it.
ROCKSDB_KEY := $(firstword $(shell grep -A1 '^name = "librocksdb-sys"' Cargo.lock | cat - deploy/build-rocksdb | cksum))
export ROCKSDB_LIB_DIR := $(abspath $(CARGO_TARGET_DIR))/rocksdb-$(ROCKSDB_KEY)
export ROCKSDB_STATIC := 1
export PATH := $(HOME)/.cargo/bin:$(PATH)
HACTL = $(CARGO_TARGET_DIR)/release/hactl
# The cluster's processes need root, because they use Docker and write firewall rules.
ROOT = $(shell [ "$$(id -u)" = 0 ] || echo sudo -E)
# The tests need root for network namespaces and mounts. Only the test programs get it, not the compiler.
AS_ROOT = $(shell [ "$$(id -u)" = 0 ] || echo "--config 'target.\"cfg(unix)\".runner=\"sudo -E\"'")

.PHONY: release test-install setup rocksdb build cluster test container-suites other-suites test-pure lint doc deny test-stability test-upgrade test-hosts test-operators test-peers fuzz image clean

setup:
	@sh deploy/setup

rocksdb: setup
	@sh deploy/build-rocksdb $(ROCKSDB_LIB_DIR)

build: rocksdb
	cargo build --release --locked --package hactl --bin hactl

cluster: build
	$(ROOT) $(HACTL) local up --masters $(MASTERS) --nodes $(NODES) --dir $(DIR)
	@$(ROOT) sh deploy/sample $(HACTL) $(DIR)

# The suites with real containers mostly wait, so all other tests run beside them. They share an image, and so run in turn.
CONTAINER_SUITES = e2e kubectl streams clients console
OTHER_SUITES = $(filter-out $(CONTAINER_SUITES),$(shell $(CARGO_METADATA) | python3 -c '$(PRINT_TEST_TARGETS)'))
CARGO_METADATA = PATH="$(PATH)" cargo metadata --no-deps --format-version 1
PRINT_TEST_TARGETS = import json, sys; print(*{target["name"] for package in json.load(sys.stdin)["packages"] \
	for target in package["targets"] if "test" in target["kind"]})
CARGO_TEST = MAKEFLAGS= cargo test --workspace --locked --no-fail-fast $(AS_ROOT)

test: rocksdb
	$(CARGO_TEST) --no-run
	$(CARGO_TEST) --doc
	@$(MAKE) --no-print-directory --jobs 2 --keep-going container-suites other-suites

container-suites:
	$(CARGO_TEST) $(addprefix --test ,$(CONTAINER_SUITES)) $(FILTER)

other-suites:
	$(CARGO_TEST) --lib --bins $(addprefix --test ,$(or $(OTHER_SUITES),$(error cargo metadata lists no tests))) $(FILTER)

test-pure:
	cargo test --locked --package objects --package state --package control $(FILTER)

# Nothing is linked here, so RocksDB need not be compiled yet.
lint: setup
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings

doc: setup
	RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --document-private-items --locked

deny:
	@command -v cargo-deny >/dev/null || cargo install --locked cargo-deny
	cargo deny --locked check

# It checks a limit of 15 s, so run it on an idle machine. `--all-targets` reuses what `make test` compiled.
test-stability: rocksdb
	cargo build --workspace --all-targets --locked
	$(ROOT) $(CARGO_TARGET_DIR)/debug/chaos run --scenario stability --target systemd

# OLD and NEW are the binaries before and after the upgrade. By default OLD is the debug build, stripped so that it is copied
# quickly, and NEW is a changed copy of OLD.
test-upgrade: rocksdb
	cargo build --workspace --all-targets --locked
	$(if $(OLD),,strip -o $(CARGO_TARGET_DIR)/debug/hactl-stripped $(CARGO_TARGET_DIR)/debug/hactl)
	$(ROOT) $(CARGO_TARGET_DIR)/debug/chaos run --scenario upgrade --target systemd \
		--hactl $(or $(OLD),$(CARGO_TARGET_DIR)/debug/hactl-stripped) $(if $(NEW),--upgrade-to $(NEW))

test-hosts: rocksdb
	cargo test --workspace --locked $(AS_ROOT) --test e2e -- --ignored --test-threads 1 hosts::

test-operators: rocksdb
	cargo test --workspace --locked $(AS_ROOT) --test e2e -- --ignored operators::operators_

test-peers: rocksdb
	cargo test --workspace --locked $(AS_ROOT) --test e2e -- --ignored --test-threads 1 peers::

TARGET ?= json
MINUTES ?= 10

# With the features of all of the workspace, so that what `make test` compiled is used again.
fuzz: rocksdb
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/src/apiserver/fuzz/rustc cargo build --locked --workspace --features apiserver/fuzz --bin fuzz
	$(CARGO_TARGET_DIR)/debug/fuzz $(TARGET) $(MINUTES)

release: $(if $(BINARY),setup,rocksdb)
	sh deploy/release/build dist $(BINARY)

test-install: setup
	$(ROOT) python3 tests/documented-install dist docs/quick-start.md docs/installation.md

image: build
	sh deploy/image $(HACTL) | $(ROOT) docker import --change 'ENTRYPOINT ["hactl"]' - hactl

clean:
	@[ ! -x $(HACTL) ] || $(ROOT) $(HACTL) local down --delete --dir $(DIR)
