# The commands of a recipe also work without `just`. `.ci/nightly` runs the long recipes.

# List the recipes
default:
    @just --list

# Build the server that the tests in other languages start
build:
    cargo build

# Build the server and multibeam-bench with optimised code
build-release *flags:
    cargo build --release -p multibeam -p multibeam-bench {{flags}}

# Run the quick tests; the others are `test-slow`, `searches`, `agents`, `replicas`, `sweep`, `cases` and `mutations`
test:
    cargo test --workspace

# Run the tests that take ten seconds or more each, and those of the simulator
test-slow: _test-ignored
    cargo test --profile sim -p multibeam-sim --test all

_test-ignored:
    cargo test --workspace --test all --test bench --test corpus -- --ignored --skip search_ --skip record_fixtures

# Run the long versions of the random tests and models: the ignored tests whose names begin with `search_`
searches:
    cargo test --workspace --no-fail-fast --lib --test all --test mutations -- --ignored search_

# Run the tests of rings, protocol and node with optimised code, without debug assertions
test-release:
    cargo test --release -p multibeam-rings -p multibeam-model -p multibeam-broker -p multibeam-shard -p multibeam-node

# Record the fixtures of a new version for the tests of compatibility; needs faketime
record-fixtures:
    RECORD_FIXTURES=1 cargo test --workspace --test all -- --ignored record_fixtures
    RECORD_FIXTURES=1 cargo test --workspace --lib fixtures_of_

# Test the JavaScript SDK, also against real nodes; needs Node.js 26 or later
test-js: build
    cd clients/js && npm ci --ignore-scripts --no-audit --no-fund && npm test

# Build and test the Python SDK and examples/factory; `--pure` runs only the tests that need no compiled part
test-python *flags: build
    clients/python/test {{flags}}

# Test the page and the JavaScript SDK in a browser, against real nodes; needs Chromium
test-browser: build
    cd clients/js && npm ci --ignore-scripts --no-audit --no-fund && npm run test:browser

# Run Centrifugo's SDKs against real nodes; takes `--newest`, and needs Node.js and Python with venv
test-centrifuge *flags: build
    .ci/centrifuge {{flags}}

# Run the Autobahn cases against the WebSocket layer; needs Python with venv
autobahn:
    cargo build --workspace --example echo
    .ci/scan websocket

# Scan the TLS of a node with sslyze; needs Python with venv
scan-tls: build
    .ci/scan tls

# Fuzz the HTTP API of a node with schemathesis; needs Python with venv
scan-api: build
    .ci/scan api

# Check the files of deploy/ with linters; needs Python with venv
scan-deploy:
    .ci/scan deploy

# Run the configurations for nginx and HAProxy in front of real nodes
scan-proxies: build
    .ci/scan proxies

# Run the chat example in Chromium while its nodes are restarted; needs Python with venv
test-chat: build
    examples/chat/test

# Follow the README and the guide with real nodes and Chromium; needs Python with venv, Node.js and Go
test-guide *pages: build
    examples/test {{pages}}

# Ask a Prometheus each expression of deploy/monitoring
scan-monitoring: build
    .ci/scan monitoring

# Build the eBPF object and compare it with the committed one
scan-bpf:
    .ci/scan bpf

# Update the cluster of deploy/compose under load; needs root and podman
rolling-update multibeam="target/release/multibeam": build-release
    .ci/rolling-update {{multibeam}} target/release/multibeam-bench

# Start a cluster of three nodes on this machine, until Ctrl-C
cluster:
    cargo run --profile quick -- dev --nodes 3

# Build the binary to install; its debug symbols go to target/release/multibeam.debug
dist:
    CARGO_PROFILE_RELEASE_DEBUG=line-tables-only cargo build --release
    objcopy --only-keep-debug target/release/multibeam target/release/multibeam.debug
    objcopy --strip-debug --add-gnu-debuglink=target/release/multibeam.debug target/release/multibeam

# Build release packages into target/packages: `archive`, `deb`, `image`, `npm`, `wheel`, `crates`, `sbom` or `checksums`
package *kinds="archive deb image npm wheel crates sbom checksums":
    packaging/build {{kinds}}

# Install the built packages in fresh places and deliver a message through each; `deb` needs root
test-packages *kinds="archive deb image npm wheel":
    packaging/test {{kinds}}

# Check format, lints and types in all languages; needs Node.js and Python with venv
lint:
    .ci/lint
    cargo fmt --all --check
    cargo clippy --workspace --all-targets -- -D warnings

# Build the documentation, without warnings
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# Rewrite the generated parts of the documents and the code that they include
docs $UPDATE_DOCUMENTS="1":
    cargo test -p multibeam --test all -- documents::parts documents::alerts
    cargo test --profile sim -p multibeam-sim --test all anomalies::

# Build the documents into a site with navigation and search, in target/site; needs mdbook, mdbook-mermaid and Node.js
site:
    docs/site/build

# Run a range of seeds in the simulator
sweep seeds="0..40":
    cargo run --profile sim -p multibeam-sim -- sweep --seeds {{seeds}}

# Measure which lines of the server a sweep runs; needs Python and `rustup component add llvm-tools`
coverage seeds="0..300":
    .ci/coverage {{seeds}}

# Run the simulator's test cases: scenarios, handwritten plans, plans of former bugs, and known failures
cases filter="":
    cargo run --profile sim -p multibeam-sim -- cases {{filter}}

# Rehearse the configurations in deploy/
rehearse:
    cargo build --profile sim -p multibeam-sim --bin multibeam-sim
    .ci/rehearse target/sim/multibeam-sim

# Check that the simulator is deterministic
meta seeds="0..20":
    cargo run --profile sim -p multibeam-sim -- meta --seeds {{seeds}}

# Check that the simulator detects injected bugs
mutations *flags:
    cargo run --profile sim -p multibeam-sim -- mutations {{flags}}

# Simulate the control plane alone: leases, fencing and takeovers on an unreliable network
agents histories="5000":
    AGENTS_SEEDS={{histories}} cargo test --workspace --test all agents:: -- --nocapture

# Simulate the replicas of one partition on an unreliable network
replicas histories="200000":
    REPLICAS_SEEDS={{histories}} cargo test --workspace --test all replicas:: -- --nocapture

# Model-check the rings with loom
loom:
    cargo test -p multibeam-loom-tests --test models -- --nocapture

# Check that loom detects each weakened memory order of the rings
loom-mutations:
    cargo test -p multibeam-loom-tests --test mutations -- --include-ignored --nocapture

# Both for the snapshot cell, which needs crossbeam built for loom
loom-snapshot:
    RUSTFLAGS="--cfg crossbeam_loom" cargo test --manifest-path loom-tests/snapshot/Cargo.toml \
        --target-dir target/loom-snapshot -- --nocapture

# Stress the rings under ThreadSanitizer; `times` multiplies the duration
tsan times="3":
    RUSTC_BOOTSTRAP=1 RUSTFLAGS="-Zsanitizer=thread -Cunsafe-allow-abi-mismatch=sanitizer" cargo test \
        --target x86_64-unknown-linux-gnu --target-dir target/tsan -p multibeam-rings --test stress -- {{times}}

# Run random scripts for a node, without a fuzzer
scripts count="20000" *flags:
    cargo run --profile sim -p multibeam-fuzz --bin scripts -- --count {{count}} {{flags}}

# Only `event_loop` needs the node, which takes long to build. New inputs go to the first of the `corpora`, if any are given.
[doc("Run a fuzz target (named like its folder in fuzz/corpus); needs cargo-fuzz")]
fuzz target seconds="60" *corpora:
    CARGO_PROFILE_RELEASE_LTO=off RUSTC_BOOTSTRAP=1 cargo fuzz run -s none --features libfuzzer \
        {{ if target == "event_loop" { "" } else { "--no-default-features" } }} \
        {{target}} {{corpora}} -- -max_total_time={{seconds}}

# Benchmark the rings against others; takes a filter and the options of divan
bench-rings *flags:
    cargo bench -p multibeam-rings --bench rings -- {{flags}}

# Benchmark encoding and decoding of frames; takes a filter and the options of divan
bench-wire *flags:
    cargo bench -p multibeam-wire --bench codec -- {{flags}}

# Time every interface beside a control, or some parts; needs g++, Node.js, Python, Valkey, mosquitto and nginx with nchan
bench *parts: (build-release "--bin multibeam-bench")
    crates/bench/peer/build
    PATH="$PWD/target/peer/bin:$PATH" target/release/multibeam-bench table {{parts}}

# Examine nodes: `fanout`, `unicast`, `pingpong`, `connect`, `idle`, `million`, `failover`, `storm`, `inboxes`, `store` or `instructions`; also `--json`
bench-node *flags="unicast": (build-release "--bin multibeam-bench")
    target/release/multibeam-bench {{flags}}
