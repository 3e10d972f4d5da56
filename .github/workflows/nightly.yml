name: nightly
on:
  schedule:
    - cron: "0 2 * * *"
  workflow_dispatch:

jobs:
  groups:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "names=$(.ci/nightly --list | jq --raw-input . | jq --slurp --compact-output .)" >>"$GITHUB_OUTPUT"

  check:
    needs: groups
    name: ${{ matrix.group }}
    runs-on: ubuntu-latest
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.groups.outputs.names) }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.group }}
      # Several groups create network namespaces, or install packages.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/nightly ${{ matrix.group }}
      - if: always()
        run: sudo chown --recursive "$USER" . ~/.cargo
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-artifacts-${{ matrix.group }}
          path: fuzz/artifacts
          if-no-files-found: ignore
