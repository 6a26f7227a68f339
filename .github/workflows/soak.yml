name: soak

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: golang:1.26-bookworm # as root on Debian, the targets install what they need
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
      - uses: actions/setup-node@v5 # Debian's is too old
        with:
          node-version: 24
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: make soak SHORT=1 SEED=${{ github.run_number }} # consecutive seeds, so that a week has every variant
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: soak-logs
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
          go-version: "1.26"
          check-latest: true
      - run: make vuln
