name: soak

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch: # runs every part, as a release requires
    inputs:
      short:
        description: Run each part in its short form
        type: boolean

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      list: ${{ steps.parts.outputs.list }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: parts
        shell: bash # with pipefail
        env:
          SHORT: ${{ github.event_name == 'schedule' && '1' || '' }}
        # The seeds are consecutive, so that seven nightly runs cover every variant.
        run: |
          list=$(make soak LIST=1 SEED="$GITHUB_RUN_NUMBER" | jq --raw-input --null-input --compact-output '[inputs]')
          echo "list=$list" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.list) }}
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container:
      image: golang:1.27-bookworm # as root on Debian, the targets install what they need
      # chaos needs network namespaces and loop devices, and kubernetes needs control groups of its own
      options: --init --shm-size 8g --privileged --volume /dev:/dev --cgroupns host
    env: # the checkout belongs to another user than root
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the part upgrade builds earlier commits
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/deps runtimes >>"$GITHUB_PATH"
      - run: make soak PARTS=${{ matrix.part }} SEED="$GITHUB_RUN_NUMBER"
        env:
          SHORT: ${{ (github.event_name == 'schedule' || inputs.short) && '1' || '' }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: soak-${{ matrix.part }}
          path: bin/soak

  govulncheck:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          check-latest: true
      - run: make vuln
