# Publishes a release when a tag such as v0.2.0 is pushed. RELEASING.md lists what must be set up first.
# UNTESTED: this workflow has never run on GitHub.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release # It holds the signing key.
    outputs:
      pypi: ${{ steps.name.outputs.pypi }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The version depends on the history.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq nsis binutils-aarch64-linux-gnu
      - run: make
      - name: Build and sign
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          (umask 077 && printf '%s\n' "$SIGNING_KEY" >"$RUNNER_TEMP/key")
          trap 'rm "$RUNNER_TEMP/key"' EXIT
          env -u SIGNING_KEY make release KEY="$RUNNER_TEMP/key" TAG="$GITHUB_REF_NAME"
      - name: Install it
        run: sh dist/release/install.sh --version
      - name: Find out whether the project has a name on PyPI
        id: name
        run: grep -q 'Do Not Upload' pyproject.toml || echo pypi=true >>"$GITHUB_OUTPUT"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist/release

  files:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      # gh keeps the release a draft until all files are there, so nobody downloads half of it.
      - run: |
          notes="See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "$notes" ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

  pypi:
    needs: [build, files]
    if: needs.build.outputs.pypi == 'true'
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write # Trusted publishing.
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: mkdir dist && mv ./*.whl ./*-[0-9]*.tar.gz dist/
      - uses: pypa/gh-action-pypi-publish@release/v1

  image:
    needs: files
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: dist/release
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq podman qemu-user-static
      - name: Build the image from the release's bundles, and push it
        env:
          TOKEN: ${{ github.token }}
        run: |
          for pair in amd64=x86_64 arm64=aarch64; do
            cp "dist/release/colla-linux-${pair#*=}.sh" packaging/colla.sh
            podman build --platform "linux/${pair%=*}" --manifest localhost/colla packaging
          done
          echo "$TOKEN" | podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          for tag in "${GITHUB_REF_NAME#v}" latest; do
            podman manifest push --all localhost/colla "docker://ghcr.io/${GITHUB_REPOSITORY,,}:$tag"
          done
