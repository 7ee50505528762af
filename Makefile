# make cluster   build hactl, start a highly available cluster on this machine, deploy the sample application
# make build     only build the optimized binary
# make test-fast the tests that start no real cluster; with FILTER=text, those whose name contains the text
# make test      those, and then each feature with real processes, Docker, kubectl and a browser; takes FILTER
# make test-long what takes long or needs other programs, on the files of `make release`; its parts take BINARY (docs/internals/testing.md)
# make test-pure the tests of the pure crates (objects, routing, state, control), which need no Docker, RocksDB or root; takes FILTER
# make lint      check the format and the lints
# make doc       build the API documentation; warnings are errors
# make deny      check the dependencies' licenses, sources and advisories with cargo-deny (needs the internet)
# make test-matrix      inject each lasting fault on a leader, a follower and a node (docs/failures.md); FILTER selects cells
# make test-plug        pull the plug on each machine and measure what visitors notice (chaos/README.md); FILTER selects trials
# make test-stability   restart, kill and stop hactl under a database for 12 minutes, then power a machine off (chaos/README.md)
# make test-upgrade   run `hactl cluster upgrade` under a database, with crashing binaries too; takes OLD and NEW (chaos/README.md)
# make test-recovery   take nodes and masters through long series of faults, restarts and restores (docs/internals/testing.md)
# make test-hosts   run hactl behind ufw, firewalld and nftables, also with IPv6, and upgrade Docker under it (docs/networking.md)
# make test-operators   run Traefik, a kopf operator and a kube-rs operator as pods through a leader failover (docs/internals/testing.md)
# make test-peers   run Prometheus, kube-scheduler, client-go and the ACME CA Pebble against a cluster (docs/internals/testing.md)
# make test-applications   run Argo CD, CoreDNS, OpenTofu, Patroni and Vault while masters are killed and frozen; FILTER names one
# make test-wireguard   send pod traffic through WireGuard, which the kernel must have
# make test-simulation   simulate 100 new seeds, and check that a bug planted in real masters is found (chaos/README.md)
# make fuzz      look for inputs that break the decoder TARGET, for MINUTES (docs/internals/fuzzing.md)
# make bench     build hactl and the load generators of hactl-bench, which is not shipped (docs/bench.md)
# make setup     only install what the other targets need (Debian, Ubuntu; as root or with sudo)
# make release   the release files in dist/; takes HACTL_RELEASE_URL, and BINARY to package a static binary (docs/installation.md)
# make test-install   run the commands of docs/quick-start.md and docs/installation.md on new machines, with the files in dist/
# make test-backup   run the commands of docs/volume-backup.md and docs/postgresql.md, and wipe the machine of the database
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

LONG_TESTS = test-install test-backup test-stability test-plug test-matrix test-upgrade test-recovery test-hosts test-operators test-peers test-applications test-wireguard test-simulation
.PHONY: setup rocksdb build cluster test-fast test test-long test-pure test-programs $(LONG_TESTS) lint doc deny fuzz bench release image clean
# The tests measure times, so no two targets may run side by side.
.NOTPARALLEL:

setup:
	@sh deploy/setup

rocksdb: setup
	@sh deploy/build-rocksdb $(ROCKSDB_LIB_DIR)

build: rocksdb
	cargo build --release --locked --package hactl --bin hactl

cluster: build
	$(ROOT) $(HACTL) local up --masters $(MASTERS) --nodes $(NODES) --dir $(DIR)
	@$(ROOT) sh deploy/sample $(HACTL) $(DIR)

test-fast: rocksdb
	python3 tests/run-suites fast $(FILTER)

test: rocksdb
	python3 tests/run-suites all $(FILTER)

test-pure:
	cargo test --locked --package objects --package routing --package state --package control $(FILTER)

# Nothing is linked here, so RocksDB need not be compiled yet.
lint: setup
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings

doc: setup
	RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --document-private-items --locked

deny:
	@command -v cargo-deny >/dev/null || cargo install --locked cargo-deny
	cargo deny --locked check

# The oldest build from which a cluster can be upgraded.
OLDEST_COMMIT = d5771bca
OLDEST = $(CARGO_TARGET_DIR)/hactl-$(OLDEST_COMMIT)
RELEASED = $(CURDIR)/dist/hactl-linux-$(shell dpkg --print-architecture)

$(OLDEST): | rocksdb
	sh tests/build-commit $(OLDEST_COMMIT) $@

test-long:
	@[ -x $(RELEASED) ] || { echo "$(RELEASED) is missing; run \`make release\` first" >&2; exit 1; }
	@$(MAKE) --no-print-directory --keep-going $(or $(OLD),$(OLDEST)) $(filter-out $(SKIP),$(LONG_TESTS)) \
		BINARY=$(RELEASED) OLD=$(or $(OLD),$(OLDEST)) NEW=$(RELEASED)
	@$(if $(SKIP),echo "Not run: $(SKIP)")

# Without BINARY, the parts of `test-long` use the debug build. For other machines it is stripped, so that it is copied quickly.
STRIPPED = $(CARGO_TARGET_DIR)/debug/hactl-stripped
CHAOS = $(CARGO_TARGET_DIR)/debug/chaos
CARGO_TEST = cargo test --workspace --locked $(AS_ROOT)
LONG_E2E = $(if $(BINARY),TESTED_HACTL=$(abspath $(BINARY))) $(CARGO_TEST) --test e2e -- --ignored --test-threads 1

# `--all-targets` reuses what `make test` compiled.
test-programs: rocksdb
	cargo build --workspace --all-targets --locked
	strip -o $(STRIPPED) $(CARGO_TARGET_DIR)/debug/hactl

test-stability: test-programs
	$(ROOT) $(CHAOS) run --scenario stability --target systemd --hactl $(or $(BINARY),$(STRIPPED))

test-plug: test-programs
	$(ROOT) $(CHAOS) plug --hactl $(or $(BINARY),$(STRIPPED)) $(FILTER)

# Wrong clocks and slow disks need a dynamically linked binary, so this ignores BINARY.
test-matrix: test-programs
	$(ROOT) $(CHAOS) matrix --hactl $(STRIPPED) $(FILTER)

# OLD and NEW are the binaries before and after the upgrade. By default NEW is a changed copy of OLD.
test-upgrade: test-programs
	$(ROOT) $(CHAOS) run --scenario upgrade --target systemd --hactl $(or $(OLD),$(BINARY),$(STRIPPED)) \
		$(if $(NEW),--upgrade-to $(NEW))

# Debian unstable changes daily, so `make test` does not use its Docker.
test-stability test-upgrade: export HACTL_NEWER_DOCKER = 1

# A wrong clock needs a dynamically linked binary, so this ignores BINARY.
test-recovery: rocksdb
	$(CARGO_TEST) --test e2e -- --ignored kubelet::faults:: network::restarts:: cluster::disaster_recovery:: cluster::multi_machine::

test-hosts: rocksdb
	$(LONG_E2E) hosts::

test-operators: rocksdb
	$(LONG_E2E) operators::operators_

test-peers: rocksdb
	$(LONG_E2E) peers:: network::acme::

test-applications: rocksdb
	$(LONG_E2E) applications::$(FILTER)

test-wireguard: rocksdb
	$(LONG_E2E) network::wireguard_

# Only a debug build contains the planted bugs.
test-simulation: test-programs
	$(CHAOS) sim --seeds 100 --duration 60s --jobs 2
	$(CHAOS) sim --seeds 20 --duration 60s --jobs 2 --faults sick-master,kill,power,halves,transfer,snapshot,relieve
	$(CARGO_TEST) --test sim -- --ignored
	$(CARGO_TEST) --lib --test systemd --test clouds -- --ignored
	PROPTEST_CASES=64 $(CARGO_TEST) --lib -- controllers:: scheduler::
	HACTL_EVERY_STEP=1 $(CARGO_TEST) --test it killed_at_any_step

TARGET ?= json
MINUTES ?= 10

# With the features of all of the workspace, so that what `make test` compiled is used again.
fuzz: rocksdb
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/src/apiserver/fuzz/rustc cargo build --locked --workspace --features apiserver/fuzz --bin fuzz
	$(CARGO_TARGET_DIR)/debug/fuzz $(TARGET) $(MINUTES)

bench: rocksdb
	cargo build --release --locked --package hactl --bin hactl --bin hactl-bench

release: $(if $(BINARY),setup,rocksdb)
	sh deploy/release/build dist $(BINARY)

test-install: setup
	cargo build --locked --package lab
	$(ROOT) python3 tests/documented-install dist docs/quick-start.md docs/installation.md

test-backup: test-programs
	$(ROOT) python3 tests/documented-install --cluster $(or $(BINARY),$(STRIPPED)) docs/volume-backup.md docs/postgresql.md

image: build
	sh deploy/image $(HACTL) | $(ROOT) docker import --change 'ENTRYPOINT ["hactl"]' - hactl

clean:
	@[ ! -x $(HACTL) ] || $(ROOT) $(HACTL) local down --delete --dir $(DIR)
