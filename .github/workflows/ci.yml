# Checks every change as `.ci/run` does on any Debian or Ubuntu machine.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      # As root, because tests run commands as other users.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run
