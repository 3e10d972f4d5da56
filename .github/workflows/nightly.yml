name: nightly
on:
  schedule:
    - cron: "0 2 * * *"
  workflow_dispatch:

jobs:
  sweep:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@just
      - run: just sweep "0..20000"
      - run: just meta "0..50"
      - run: just mutations
      - run: just searches
      - run: just agents 5000
      - run: just replicas
      - run: just scripts 500000
      - run: cargo install cargo-fuzz --version 0.13.2 --locked
      - run: for target in $(basename -s .rs fuzz/targets/*.rs); do just fuzz "$target" 600; done
      - run: just tsan 100

  coverage:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add llvm-tools
      - run: .ci/coverage 0..600

  packages:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: packaging/build archive deb npm wheel crates
      - run: packaging/test archive npm wheel
      - run: sudo packaging/test deb
