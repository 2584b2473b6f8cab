# Tries the latest release of PyTorch, which users get although the tests pin an earlier one.
name: Newest PyTorch

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.15
      options: --init --shm-size 2g
    env:
      TORCH: torch
    steps:
      - run: apt-get update && apt-get install -y ca-certificates git
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/quickstart
      - run: rm -r build/quickstart # the runner's disk is too small for two copies
      - run: scripts/test --full newest-torch
