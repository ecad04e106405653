# The scripts in .ci do all the work, so the same checks run on any Debian 12 machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 82
    # This image is Debian 12 with make and Node.js 26. The tests create namespaces,
    # cgroups and containers, which needs privileges and a /tmp that is not on overlayfs.
    container:
      image: node:26-bookworm
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run

  nightly-parts:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        shell: bash # This turns on pipefail.
        run: .ci/nightly --list | jq --raw-input --null-input --raw-output '"parts=\([inputs])"' >>"$GITHUB_OUTPUT"

  nightly:
    needs: nightly-parts
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: node:26-bookworm
      options: --privileged --init --volume /tmp
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.nightly-parts.outputs.parts) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The part `upgrades` builds earlier commits.
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory '*' # The container's user does not own the checkout.
      - run: .ci/nightly ${{ matrix.part }}
      - if: matrix.part == 'coverage'
        uses: actions/upload-artifact@v4
        with:
          name: coverage
          path: htmlcov

  # Only this job uses real registries. Once it has passed, say so under `tested` in recommended_apps.toml,
  # in the guide to apps and in the changelog.
  apps:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: node:26-bookworm
      options: --privileged --init --volume /tmp
    strategy:
      fail-fast: false
      matrix:
        app: [nextcloud, immich, paperless, vaultwarden, forgejo, mattermost, bookstack, actualbudget, freshrss, audiobookshelf, mealie, navidrome]
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/app ${{ matrix.app }}

  # The other jobs run as root in a container, which AppArmor does not restrict.
  ubuntu:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v6 # It reads .python-version.
      - run: .ci/ubuntu

  # Nobody has run colla on a Mac, so a failure here does not fail the workflow yet.
  macos:
    name: macos (untested)
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: macos-14
    timeout-minutes: 30
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
      - run: brew install python@3.15 micromamba
      - run: PYTHON=python3.15 .ci/macos
