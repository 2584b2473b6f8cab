# Runs the tests, builds the release artifacts, and trains with each of them. Publishes nothing.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        image: ["python:3.15", "debian:12", "debian:13"]
    container:
      image: ${{ matrix.image }}
      options: --init --shm-size 2g
    steps:
      - run: apt-get update && apt-get install -y ca-certificates git
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/quickstart
      - run: rm -r build/quickstart # the runner's disk is too small for two copies of PyTorch
      - run: scripts/test

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/release
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist

  install:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        format: [whl, tar.gz]
    container: debian:12
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates python3-venv
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - name: Install a compiler for the source distribution
        if: matrix.format == 'tar.gz'
        run: scripts/install-deps
      - name: Train on two sites
        run: |
          python3 -m venv env
          env/bin/pip install "$(ls dist/*.${{ matrix.format }})[torch]"
          env/bin/tacit trial --mbit 2 examples/plain_ddp.py
