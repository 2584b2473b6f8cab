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
      UV_CACHE_DIR: build/uv-cache # on the same mount as the environments, so that they share one copy of PyTorch
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/quickstart
      - run: scripts/test
