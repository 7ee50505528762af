# The long tests, on a release build of the main branch. The release workflow runs them too.
name: long
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-long:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the oldest supported commit.
          fetch-depth: 0
          persist-credentials: false
      - run: make release
      - run: make test-long
        env:
          DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR }}
