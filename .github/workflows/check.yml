name: check

on:
  pull_request:
  push:
    branches: [main]
  workflow_call: # from the release workflow

permissions:
  contents: read

jobs:
  # A pull request that changes only pages, or only one library, runs the parts that it can break. A push runs all.
  # Each part runs on Debian 12 and 13, which have different versions of PostgreSQL and MariaDB.
  parts:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      list: ${{ steps.parts.outputs.list }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - id: parts
        shell: bash # with pipefail
        env:
          BASE: ${{ github.event.pull_request.base.sha }}
        run: |
          list=$(make gate-parts | jq --raw-input --null-input --compact-output '[inputs | {part: ., debian: ("bookworm", "trixie")}]')
          echo "list=$list" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }} ${{ matrix.debian }}
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.parts.outputs.list) }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container:
      image: golang:1.27-${{ matrix.debian }} # as root on Debian, the targets install what they need
      options: --init --shm-size 8g
    env: # the checkout belongs to another user than root
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # test-upgrade builds an earlier commit
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/deps runtimes >>"$GITHUB_PATH"
      - run: make SKIPPED= ${{ matrix.part }}

  macos:
    needs: parts
    if: contains(fromJSON(needs.parts.outputs.list).*.part, 'demo')
    runs-on: macos-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
      - run: make demo

  # The parts vary, so this is the job that a protected branch requires.
  check:
    needs: [part, macos]
    if: always()
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - run: grep -xE 'success (success|skipped)' <<<'${{ needs.part.result }} ${{ needs.macos.result }}'
