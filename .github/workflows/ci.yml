name: ci
on:
  push:
    branches: [main]
  pull_request:

jobs:
  # These checks need neither RocksDB nor a cluster, so most mistakes are reported within minutes.
  quick:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            ~/.cache/hactl/target
          key: quick-${{ runner.os }}-${{ hashFiles('Cargo.lock') }}
      - run: make lint
      - run: cargo test --locked -p objects -p routing -p state -p control

  site:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - run: make site
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: site/

  dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2

  test:
    needs: quick
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      # Dependencies are most of a cold build, and change only with the lock file.
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            ~/.cache/hactl/target
            ~/.cache/hactl/rocksdb-*
          key: ${{ runner.os }}-${{ hashFiles('Cargo.lock') }}
      - run: sudo -E env "PATH=$PATH" "HOME=$HOME" .ci/run
