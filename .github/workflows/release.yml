# Builds the release files of a tag such as v1.2.3, and attaches them to a draft release, which a maintainer then publishes.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  HACTL_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag matches the version
        run: |
          version=$(python3 -c 'import tomllib; print(tomllib.load(open("Cargo.toml", "rb"))["workspace"]["package"]["version"])')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version."
            exit 1
          fi

  amd64:
    needs: version
    uses: ./.github/workflows/long.yml
    with:
      # A called workflow does not inherit `env`.
      release-url: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

  # Without a cache, so that a release contains only what this run has compiled.
  arm64:
    needs: version
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make release
      - run: make test-long SUITE=install
      - uses: actions/upload-artifact@v4
        with:
          name: release-arm64
          path: dist/
          if-no-files-found: error

  publish:
    needs: [amd64, arm64]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: release-*
          path: artifacts
      - name: Merge the architectures
        run: |
          mkdir dist
          cp artifacts/release-amd64/* dist/
          cp artifacts/release-arm64/* dist/
          sort --unique artifacts/*/SHA256SUMS | sort --key 2 >dist/SHA256SUMS
          cd dist
          sha256sum --check --strict SHA256SUMS
      # Only this step gets the key, so no build script or test can read it.
      - name: Sign the checksums
        env:
          PRIVATE_KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          if [ -z "$PRIVATE_KEY" ]; then
            echo "::warning::The secret RELEASE_SIGNING_KEY is not set, so the release is not signed."
            exit 0
          fi
          export HACTL_SIGNING_KEY="$RUNNER_TEMP/signing-key"
          trap 'rm -f "$HACTL_SIGNING_KEY"' EXIT
          (umask 077 && printf '%s\n' "$PRIVATE_KEY" >"$HACTL_SIGNING_KEY")
          sh deploy/release/sign dist
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "hactl ${GITHUB_REF_NAME#v}" \
            --prerelease=${{ contains(github.ref_name, '-') }} \
            --notes "Install it as root: \`curl -fsSL $HACTL_RELEASE_URL/install.sh | sh\`. CHANGELOG.md lists the changes."
