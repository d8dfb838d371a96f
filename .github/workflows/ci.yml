# Runs the default stages of .ci/run as parallel jobs. tests/unit/scripts/test_workflow.py compares the two lists.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  stages:
    name: ${{ matrix.name }}
    runs-on: ${{ matrix.runner || 'ubuntu-24.04' }}
    container:
      # .ci/run installs Debian's packages as root.
      image: python:3.14-bookworm
      # Tests stop and kill agents, whose orphans need a reaper. Engines exchange tensors through /dev/shm.
      options: --init --shm-size=4g
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # Each job starts on a new machine, so it repeats the stages that install what it needs.
        # It runs only if the change selects the stage in "when".
        include:
          - name: static
            when: lint
            stages: tools setup lint types import-cost docs collect
          - name: test
            when: test
            stages: tools setup servers nixl test optional
          - name: benchmarks
            when: benchmarks
            stages: tools setup servers nixl benchmarks
          - name: helm
            when: helm
            stages: tools setup servers nixl helm
          - name: connectors
            when: connectors
            stages: tools setup nixl vllm more-engines connectors
          - name: engines
            when: engines
            stages: tools setup nixl vllm more-engines engines
          - name: standin
            when: standin
            stages: tools setup nixl vllm more-engines cuda-libs standin
          - name: smoke
            when: smoke
            stages: tools setup nixl vllm vllm-newest smoke
          - name: e2e
            when: e2e
            stages: tools setup servers nixl vllm more-engines e2e
          # Real Arm processors reorder memory accesses, which emulation on x86 does not.
          - name: test-on-arm
            when: test
            runner: ubuntu-24.04-arm
            stages: tools setup servers nixl test optional stress
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the compatibility tests build releases from the history
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version-file: requirements/azurite/package.json
      - name: Let git read a checkout that the runner's user owns
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Run the stages
        shell: bash
        env:
          STAGES: ${{ matrix.stages }}
          WHEN: ${{ matrix.when }}
          CI_BASE: ${{ github.event.pull_request.base.sha }} # empty for a push to main, which runs everything
        run: |
          selected=$(python3 scripts/select_stages.py "$CI_BASE")
          [[ " $selected " == *" $WHEN "* ]] || exit 0
          read -ra stages <<<"$STAGES"
          .ci/run "${stages[@]}"
