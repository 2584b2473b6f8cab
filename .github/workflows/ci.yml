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
        image: ["python:3.15-bookworm", "python:3.15-trixie"]
    container:
      image: ${{ matrix.image }}
      options: --init --shm-size 2g
    env:
      UV_CACHE_DIR: build/uv-cache # on the same mount as the environments, so that they share one copy of PyTorch
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/quickstart
      - run: scripts/test

  oldest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.15 # uv downloads the oldest supported Python
      options: --init --shm-size 2g
    env:
      UV_CACHE_DIR: build/uv-cache
    steps:
      - uses: actions/checkout@v7
      - run: scripts/test --full oldest

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
      - run: scripts/release
      - uses: actions/upload-artifact@v7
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
    container: python:3.15-slim-bookworm
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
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
