name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 6" # every Saturday
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  # With the event in the name, a push does not cancel a scheduled run.
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # As on a laptop: only Python, and no root.
  quick:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: scripts/test

  # In a container, because the servers of the slow tests are packages of Debian 12.
  gate:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    runs-on: ubuntu-latest
    container:
      image: python:${{ matrix.python }}-bookworm
      # Tests kill parents of processes, and trace system calls.
      options: --init --cap-add SYS_PTRACE --shm-size 1g
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests run earlier releases
      - run: git config --global --add safe.directory '*' # another user owns the checkout
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run

  # The other commands that scripts/release demands. Together with the gate, they run every test.
  scheduled:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        command:
          - scripts/try_readme
          - scripts/test --slow tests/suites/applications/previous_release.py --session-timeout 7200
          # In shares, because GitHub ends a job after six hours.
          - scripts/test --slow -m long --session-timeout 28800 --share 1/4
          - scripts/test --slow -m long --session-timeout 28800 --share 2/4
          - scripts/test --slow -m long --session-timeout 28800 --share 3/4
          - scripts/test --slow -m long --session-timeout 28800 --share 4/4
          - scripts/chaos --scenario drill
          - scripts/hosts
    runs-on: ubuntu-latest
    container:
      image: python:3.11-bookworm # the applications and the hosts need this version
      # Only scripts/hosts is privileged, because it boots systemd in namespaces.
      options: >-
        --init --cap-add SYS_PTRACE --shm-size 1g
        ${{ matrix.command == 'scripts/hosts' && '--privileged' || '' }}
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: git config --system --add safe.directory '*' # also for the user nobody
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: scripts/install_servers
      - run: ${{ matrix.command }}
