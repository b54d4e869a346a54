# Runs all checks and tests.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests use Debian's packages, and start systemd and networks in namespaces of their own.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with:
          # Some tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - name: Install micromamba, Python and Go
        shell: bash
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          curl -fsSL -o /usr/local/bin/micromamba \
            https://github.com/mamba-org/micromamba-releases/releases/latest/download/micromamba-linux-64
          chmod +x /usr/local/bin/micromamba
          micromamba create --yes --quiet --prefix /opt/tools --override-channels --channel conda-forge \
            go-nocgo=1.27 python=3.15 pip
          echo /opt/tools/bin >> "$GITHUB_PATH"
      - run: .ci/run
