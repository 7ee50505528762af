# Builds the release files and the test programs once, and runs each long suite in a job of its own.
# `soak` takes two hours, so it runs only on Sundays and for a release.
name: long
on:
  schedule:
    - cron: "17 2 * * 1-6"
    - cron: "17 2 * * 0"
  workflow_dispatch:
    inputs:
      suites:
        description: The suites, separated by spaces, or `short` or `all`
        default: short
  workflow_call:
    inputs:
      release-url:
        description: The folder in which the release files will be published
        type: string
        required: true

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0
  DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR }}

jobs:
  select:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        shell: bash
        env:
          SUITE: ${{ inputs.suites }}
          SKIP: ${{ github.event.schedule == '17 2 * * 1-6' && 'soak' || '' }}
        run: |
          suites=$(sh tests/run-long --list | jq --raw-input --null-input --compact-output '[inputs]')
          echo "suites=$suites" >>"$GITHUB_OUTPUT"

  # Without a cache, so that a release contains only what this run has compiled.
  release-files:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make release
        env:
          HACTL_RELEASE_URL: ${{ inputs.release-url }}
      - uses: actions/upload-artifact@v4
        with:
          name: release-amd64
          path: dist/
          if-no-files-found: error

  # The binary from which `upgrade` starts.
  oldest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - id: cache
        uses: actions/cache@v4
        with:
          path: hactl-oldest
          key: oldest-${{ hashFiles('tests/run-long') }}
      - if: steps.cache.outputs.cache-hit != 'true'
        run: sh tests/run-long --oldest hactl-oldest
      - uses: actions/upload-artifact@v4
        with:
          name: oldest
          path: hactl-oldest

  test-programs:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make setup
      - run: cargo build --locked --bins && cargo test --locked --no-run
      # Cargo compares modification times, so the sources travel with the build.
      - run: |
          tar --create --posix --zstd --absolute-names --file "$RUNNER_TEMP/build.tar.zst" \
            "$PWD" ~/.cargo/registry ~/.cache/hactl/target ~/.cache/hactl/rocksdb-*
      - uses: actions/upload-artifact@v4
        with:
          name: test-programs
          path: ${{ runner.temp }}/build.tar.zst
          compression-level: 0
          retention-days: 3

  suite:
    needs: [select, release-files, oldest, test-programs]
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.select.outputs.suites) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: ${{ runner.temp }}/artifacts
      - name: Unpack the builds
        run: |
          cd "$RUNNER_TEMP/artifacts"
          tar --extract --zstd --absolute-names --file test-programs/build.tar.zst
          rm test-programs/build.tar.zst
          # Artifacts lose their modes.
          chmod +x release-amd64/hactl-linux-amd64 release-amd64/install.sh oldest/hactl-oldest
          mv release-amd64 "$GITHUB_WORKSPACE/dist"
      - run: make test-long
        env:
          SUITE: ${{ matrix.suite }}
          BINARY: dist/hactl-linux-amd64
          OLD: ${{ runner.temp }}/artifacts/oldest/hactl-oldest
