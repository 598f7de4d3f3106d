# Runs all tests, and builds the manual's site.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # `./dev` installs packages by their names in Debian 12.
      image: rust:1.100-bookworm
      # The tests need FUSE, namespaces, a process that reaps orphans, and a /tmp that is no overlay.
      options: --privileged --init --shm-size 2g --volume /tmp
    env:
      PANDO_CACHE: /var/cache/pando
    steps:
      - uses: actions/checkout@v5
        with:
          # The compatibility tests build earlier releases from their commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the runner's checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup component add clippy rustfmt
      - run: .ci/run

  docs:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: ./dev docs
      - uses: actions/upload-artifact@v6
        with:
          name: site
          path: ~/.cache/pando/site
          if-no-files-found: error
