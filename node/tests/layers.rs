//! Checks the layers of `docs/internals/architecture.md`: dependencies of the packages, and words that a
//! layer must not use.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

/// Names of all dependencies of `package`, without those of its tests. Cargo may have to
/// download some of them, if only a part of the workspace has been built.
fn all(package: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--package", package, "--edges", "normal,build", "--prefix", "none"])
        .args(["--format", "{p}", "--locked"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines().skip(1).filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

/// Packages that users run or link; the others are for tests and measurements.
const SHIPPED: [&str; 17] = [
    "multibeam",
    "multibeam-broker",
    "multibeam-client",
    "multibeam-cluster",
    "multibeam-consensus",
    "multibeam-convert",
    "multibeam-linux-node",
    "multibeam-model",
    "multibeam-node",
    "multibeam-random",
    "multibeam-replication",
    "multibeam-rings",
    "multibeam-shard",
    "multibeam-store",
    "multibeam-token",
    "multibeam-transport",
    "multibeam-wire",
];

#[test]
fn serving_code_does_not_use_the_readers_of_early_formats() {
    assert!(!all("multibeam-linux-node").contains("multibeam-convert"));
}

#[test]
fn lower_layers_use_no_async_runtime_and_no_system_calls() {
    for package in [
        "multibeam-wire",
        "multibeam-shard",
        "multibeam-rings",
        "multibeam-store",
        "multibeam-token",
        "multibeam-transport",
        "multibeam-loom-tests",
    ] {
        let dependencies = all(package);
        for runtime in ["tokio", "mio", "socket2", "axum", "rustix"] {
            assert!(!dependencies.contains(runtime), "{package} depends on {runtime}");
        }
    }
}

/// The crates of the core, each with those of them that it may use.
const CORE: [(&str, &[&str]); 6] = [
    ("model", &[]),
    ("cluster", &["model"]),
    ("replication", &["model"]),
    ("store", &["model", "cluster"]),
    ("broker", &["model", "replication"]),
    ("shard", &["model", "replication", "broker"]),
];

#[test]
fn crates_of_the_core_use_only_what_their_first_pages_say() {
    for (name, allowed) in CORE.into_iter().chain([("client", &[][..])]) {
        let dependencies = all(&format!("multibeam-{name}"));
        let used = CORE.map(|(other, _)| other).into_iter();
        let used: Vec<_> =
            used.filter(|other| dependencies.contains(&format!("multibeam-{other}"))).collect();
        assert_eq!(used, allowed, "{name}");
    }
}

#[test]
fn node_does_not_use_an_sdk_to_reach_its_shards() {
    assert!(!all("multibeam-node").contains("multibeam-client"), "the node depends on multibeam-client");
}

/// The simulator and the fuzz targets have command lines of their own.
#[test]
fn only_the_command_line_tools_use_clap() {
    for package in SHIPPED.into_iter().filter(|package| *package != "multibeam") {
        assert!(!all(package).contains("clap"), "{package} uses clap");
        assert!(!all(package).contains("multibeam"), "{package} depends on the command line");
    }
    for package in ["multibeam-fuzz", "multibeam-loom-tests", "multibeam-sim", "multibeam-testkit"] {
        assert!(!all(package).contains("multibeam"), "{package} depends on the command line");
    }
}

#[test]
fn shipped_packages_contain_no_test_tools() {
    for package in SHIPPED {
        let dependencies = all(package);
        for tool in [
            "libfuzzer-sys",
            "loom",
            "multibeam-bench",
            "multibeam-fixtures",
            "multibeam-sim",
            "multibeam-testkit",
            "proptest",
            "turmoil",
        ] {
            assert!(!dependencies.contains(tool), "{package} depends on {tool}");
        }
    }
}

fn sources(folder: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut open = vec![root().join(folder)];
    while let Some(next) = open.pop() {
        for entry in std::fs::read_dir(&next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
                open.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    assert!(!files.is_empty(), "{folder} has no source files");
    files
}

/// The content of a file without comments.
fn code(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    text.lines().map(|line| line.split("//").next().unwrap_or("")).collect::<Vec<_>>().join("\n")
}

#[test]
fn unsafe_code_is_only_in_the_listed_files() {
    let allowed = [
        "crates/bench/src/accounting.rs",
        "crates/cli/src/doctor/machine.rs",
        "crates/cli/tests/monitor.rs",
        "crates/rings/src/",
        "loom-tests/src/",
        "loom-tests/snapshot/src/",
        "node/src/linux/heap.rs",
        "node/src/linux/epoll/io.rs",
        "node/src/linux/epoll/listen.rs",
        "node/src/linux/epoll/uring.rs",
        "node/src/linux/os/data_dir.rs",
        "sim/src/entropy.rs",
        "sim/src/heap.rs",
    ];
    for folder in ["crates", "node", "sim", "loom-tests", "fuzz"] {
        for path in sources(folder) {
            let name = path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
            let words: BTreeSet<String> =
                code(&path).split(|c: char| !c.is_alphanumeric() && c != '_').map(str::to_owned).collect();
            let allowed =
                allowed.iter().any(|prefix| name.starts_with(prefix)) || name == "node/tests/layers.rs";
            assert!(allowed || !words.contains("unsafe"), "{name} contains unsafe code");
        }
    }
    for krate in [
        "crates/wire",
        "crates/model",
        "crates/cluster",
        "crates/replication",
        "crates/broker",
        "crates/shard",
        "crates/client",
        "crates/consensus",
        "crates/convert",
        "crates/random",
        "crates/store",
        "crates/testkit",
        "crates/token",
        "crates/transport",
        "fuzz",
    ] {
        let lib = std::fs::read_to_string(root().join(krate).join("src/lib.rs")).unwrap();
        assert!(lib.contains("#![forbid(unsafe_code)]"), "{krate} does not forbid unsafe code");
    }
}

/// Whether `before` ends inside a tuple that begins a statement, a match arm or a closure, and so is no
/// pattern of a `let`.
fn ends_in_tuple_of_places(before: &str) -> bool {
    let mut depth = 1;
    for (at, character) in before.char_indices().rev() {
        match character {
            ')' => depth += 1,
            '(' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return before[..at].trim_end().ends_with([';', '{', '}', '>', '|']);
        }
    }
    false
}

#[test]
fn values_are_not_assigned_through_tuples() {
    assert!(ends_in_tuple_of_places("; (a.x, *b.y()"));
    assert!(!ends_in_tuple_of_places("; let (a, b"));
    let mut found = Vec::new();
    for path in ["crates", "node", "sim", "fuzz"].into_iter().flat_map(sources) {
        let name = path.strip_prefix(root()).unwrap().display().to_string();
        if !name.contains("/src/") {
            continue;
        }
        let code = code(&path);
        for (at, operator) in code.match_indices(") =") {
            let value = code[at + operator.len()..].trim_start();
            if value.starts_with('(') && ends_in_tuple_of_places(&code[..at]) {
                found.push(format!("{name}:{}", code[..at].lines().count()));
            }
        }
    }
    assert!(found.is_empty(), "assign each value in a statement of its own:\n{}", found.join("\n"));
}

#[test]
fn socket_layer_does_not_know_the_protocol() {
    let kernel = code(&root().join("node/src/shard/kernel.rs"));
    let io = kernel.split("pub trait Io {").nth(1).unwrap().split("pub trait Mailbox").next().unwrap();
    for word in ["Frame", "Session", "Message", "Payload", "Command", "multibeam_"] {
        assert!(!io.contains(word), "the trait Io uses {word}");
    }
    let mut files = sources("crates/testkit/src/sockets");
    files.extend(
        ["node/src/linux/epoll/io.rs", "crates/testkit/src/sockets.rs"].map(|file| root().join(file)),
    );
    for file in files {
        let code = code(&file);
        let file = file.display();
        for word in ["multibeam_wire", "multibeam_broker", "multibeam_shard", "Command", "Payload"] {
            assert!(!code.contains(word), "{file} uses {word}");
        }
    }
}

#[test]
fn node_has_no_features_or_code_for_tests() {
    for path in sources("node/src") {
        let code = code(&path);
        let name = path.strip_prefix(root()).unwrap().display().to_string();
        for word in ["cfg(feature", "cfg!(", "turmoil", "tokio_unstable"] {
            assert!(!code.contains(word), "{name} uses {word}");
        }
    }
    let manifest = std::fs::read_to_string(root().join("node/Cargo.toml")).unwrap();
    assert!(!manifest.contains("[features]"), "the package of the node has features");
    let shipped = manifest.split("[dev-dependencies]").next().unwrap();
    assert!(!shipped.contains("mutations"), "the node is built with mutations");
}

/// A crate that names openraft's generic types compiles their code again at each change, so only one crate
/// does.
#[test]
fn openraft_is_only_used_in_consensus_and_redb_also_in_the_store() {
    let crates = std::fs::read_dir(root().join("crates")).unwrap().map(|entry| entry.unwrap().path());
    let others = ["node", "sim", "loom-tests", "fuzz"].map(|folder| root().join(folder));
    for folder in crates.chain(others).filter(|folder| !folder.ends_with("consensus")) {
        // Folders without a manifest are left over from crates that were moved.
        let Ok(manifest) = std::fs::read_to_string(folder.join("Cargo.toml")) else { continue };
        let shipped = manifest.split("[dev-dependencies]").next().unwrap();
        for package in ["openraft", "redb"] {
            // The tests of the binary edit databases, to make the files of a newer version.
            let checked = if package == "redb" && folder.ends_with("cli") { shipped } else { &manifest };
            let used = checked.lines().any(|line| line.starts_with(package));
            let is_allowed =
                package == "redb" && ["store", "convert"].iter().any(|name| folder.ends_with(name));
            assert!(!used || is_allowed, "{} depends on {package}", folder.display());
        }
    }
    for path in sources("crates/consensus/src") {
        let name = path.strip_prefix(root()).unwrap().display().to_string();
        for line in code(&path).lines().filter(|line| line.trim_start().starts_with("pub ")) {
            for word in ["openraft", "redb"] {
                assert!(!line.contains(word), "{name} exports {word}: {line}");
            }
        }
    }
}

#[test]
fn consensus_and_store_use_no_sockets_files_threads_or_clocks() {
    for path in ["crates/consensus/src", "crates/store/src"].into_iter().flat_map(sources) {
        let code = code(&path);
        let name = path.strip_prefix(root()).unwrap().display().to_string();
        for word in [
            "SystemTime",
            "Instant::now",
            "std::thread",
            "std::net",
            "std::fs",
            "tokio::net",
            "tokio::fs",
            "spawn_blocking",
        ] {
            assert!(!code.contains(word), "{name} uses {word}");
        }
    }
    let manifest = std::fs::read_to_string(root().join("crates/consensus/Cargo.toml")).unwrap();
    let shipped = manifest.split("[dev-dependencies]").next().unwrap();
    let tokio = shipped.lines().find(|line| line.starts_with("tokio ")).unwrap();
    assert!(tokio.contains(r#"features = ["macros", "rt", "sync", "time"]"#), "{tokio}");
    assert!(!shipped.contains("mutations"), "the consensus is built with mutations");
}

#[test]
fn core_and_wire_use_no_clocks_threads_sockets_or_files() {
    for folder in [
        "model/src",
        "cluster/src",
        "replication/src",
        "store/src/replica",
        "broker/src",
        "shard/src",
        "wire/src",
    ] {
        for path in sources(&format!("crates/{folder}")) {
            let code = code(&path);
            let name = path.strip_prefix(root()).unwrap().display().to_string();
            for word in
                ["Instant", "SystemTime", "std::thread", "std::net", "std::fs", "std::io", "Atomic", "Mutex"]
            {
                assert!(!code.contains(word), "{name} uses {word}");
            }
        }
    }
}

/// The modules of `node/src`. Each one imports only itself and those that are listed before it.
const NODE_MODULES: [&str; 16] = [
    "text",
    "monitoring",
    "operator_secret",
    "config",
    "shard",
    "linux::clock",
    "linux::heap",
    "linux::monitor",
    "linux::epoll",
    "platform",
    "storage",
    "peer",
    "control",
    "restore",
    "http",
    "run",
];

#[test]
fn modules_of_the_node_import_in_one_direction() {
    // `linux::os` implements the platform and calls `run`, so it comes last.
    let rank = |path: &str| NODE_MODULES.iter().chain(&["linux::os"]).position(|name| path.starts_with(name));
    for path in sources("node/src") {
        let name = path.strip_prefix(root().join("node/src")).unwrap().display().to_string();
        if ["lib.rs", "linux.rs"].contains(&name.as_str()) {
            continue;
        }
        let own = rank(&name.replace('/', "::")).unwrap_or_else(|| panic!("{name} is in no listed module"));
        let code = code(&path);
        let code = code.split("#[cfg(test)]").next().unwrap();
        // `super` must not lead to the root of the crate, where it would hide an import from this test.
        assert!(
            !code.contains(&"super::".repeat(name.split('/').count())),
            "{name} leaves its folder by super"
        );
        for import in code.split("crate::").skip(1) {
            let line = import.lines().next().unwrap_or_default();
            assert!(rank(import).is_some_and(|other| other <= own), "{name} imports crate::{line}");
        }
    }
}

/// The modules of `sim/src`. Each one imports only itself and those that are listed before it.
const SIMULATOR_MODULES: [&str; 16] = [
    "random",
    "entropy",
    "heap",
    "trace",
    "log",
    "frames",
    "plan",
    "history",
    "oracles",
    "platform",
    "monitors",
    "clients",
    "run",
    "draw",
    "rehearsal",
    "commands",
];

#[test]
fn modules_of_the_simulator_import_in_one_direction() {
    let rank = |path: &str| {
        let module = path.split(|c: char| !c.is_alphanumeric() && c != '_').next();
        SIMULATOR_MODULES.iter().position(|name| module == Some(name))
    };
    for path in sources("sim/src") {
        let name = path.strip_prefix(root().join("sim/src")).unwrap().display().to_string();
        if ["lib.rs", "main.rs"].contains(&name.as_str()) {
            continue;
        }
        let own = rank(&name).unwrap_or_else(|| panic!("{name} is in no listed module"));
        let code = code(&path);
        for import in code.split("crate::").skip(1) {
            let line = import.lines().next().unwrap_or_default();
            assert!(rank(import).is_some_and(|other| other <= own), "{name} imports crate::{line}");
        }
        let code = code.split("#[cfg(test)]").next().unwrap();
        assert!(
            !code.contains(&"super::".repeat(name.split('/').count())),
            "{name} leaves its folder by super"
        );
        // A method that a higher layer adds to a type could be called without an import.
        for (lower, module) in [("Plan", "plan"), ("History", "history"), ("World", "platform")] {
            assert!(
                !code.contains(&format!("impl {lower} {{")) || rank(module) == Some(own),
                "{name} adds methods to {lower}"
            );
        }
    }
}

/// A plan only says which faults are tried. What has really happened is in the facts of the history.
#[test]
fn checks_of_the_simulator_do_not_read_the_faults_of_a_plan() {
    for path in
        ["oracles", "monitors", "clients"].into_iter().flat_map(|layer| sources(&format!("sim/src/{layer}")))
    {
        let code: String = code(&path).split_whitespace().collect();
        for word in ["plan.faults", "plan.lasting", "plan.kernel", "has_fault(", "NodeFault", "LastingKind"] {
            assert!(!code.contains(word), "{} uses {word}", path.display());
        }
    }
}

/// The modules of `node/src/control`. Each one imports only itself and those that are listed before it.
const CONTROL_MODULES: [&str; 28] = [
    "identity",
    "certificates",
    "requests",
    "runtime",
    "base",
    "reload",
    "logins",
    "clock",
    "proposals",
    "disk",
    "tickets",
    "routes",
    "lease",
    "drain",
    "balance",
    "rollback_check",
    "fences",
    "queries",
    "logs",
    "estimates",
    "class_states",
    "backups",
    "monitoring",
    "membership",
    "report",
    "operator",
    "tick",
    "commands",
];

#[test]
fn owners_of_the_control_plane_import_in_one_direction() {
    let rank = |path: &str| {
        let module = path.split(|c: char| !c.is_alphanumeric() && c != '_').next();
        CONTROL_MODULES.iter().position(|name| module == Some(name))
    };
    for path in sources("node/src/control") {
        let name = path.strip_prefix(root().join("node/src/control")).unwrap().display().to_string();
        let own = rank(&name).unwrap_or_else(|| panic!("{name} belongs to no listed module"));
        let code = code(&path);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
        assert!(
            !code.contains(&"super::".repeat(name.split('/').count())),
            "{name} leaves its folder by super"
        );
        // An import that names no module is refused too, because `control.rs` has `Cluster` and exports items
        // of all owners.
        for import in code.split("crate::control::").skip(1) {
            let line = import.lines().next().unwrap_or_default();
            assert!(rank(import).is_some_and(|other| other <= own), "{name} imports crate::control::{line}");
        }
    }
}

#[test]
fn cluster_has_no_state_beside_its_owners() {
    let code = code(&root().join("node/src/control.rs"));
    let declaration = code.split("pub struct Cluster<P: Platform> {").nth(1).unwrap();
    for field in declaration.split('}').next().unwrap().split(',').map(str::trim) {
        assert!(
            field.is_empty() || field.ends_with("<P>>"),
            "Cluster has the field {field}; give new state to an owner"
        );
    }
}

/// The type `Command` can hold a command for any kind of thread, so all other code has to use the enum of the
/// receiver.
#[test]
fn only_the_mailboxes_of_the_node_push_and_pop_commands_of_any_kind() {
    for path in sources("node/src") {
        let name = path.strip_prefix(root().join("node/src")).unwrap().display().to_string();
        let code = code(&path);
        let code = code.split("#[cfg(test)]").next().unwrap();
        let is_mailbox = ["shard/kernel.rs", "linux/os/mailbox.rs"].contains(&name.as_str());
        for call in ["mailbox.push(", "mailbox.pop("] {
            assert!(is_mailbox || !code.contains(call), "{name} calls {call}); use send_to_shard or receive");
        }
    }
}

/// The owners in `crates/broker`, in the order of its first page. Each imports only its own row and earlier
/// ones.
const OWNERS: [&[&str]; 11] = [
    &["collections", "numbers", "console", "stats", "config", "turn", "http"],
    &["trace"],
    &["log"],
    &["commands"],
    &["partition"],
    &["feed"],
    &["clients"],
    &["subscription"],
    &["services", "groups", "presence", "records", "backlog_scan", "probe", "connection_events"],
    &["interface"],
    &["internal", "query"],
];

/// The files of a folder without their tests, each with its name in the folder.
fn code_in(folder: &str) -> impl Iterator<Item = (String, String)> {
    sources(folder).into_iter().filter_map(move |path| {
        let name = path.strip_prefix(root().join(folder)).unwrap().display().to_string();
        let code = code(&path).split("#[cfg(test)]\nmod tests {").next().unwrap().to_owned();
        (!name.contains("tests") && name != "lib.rs").then_some((name, code))
    })
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[test]
fn owners_of_the_broker_import_in_one_direction() {
    let rank = |path: &str| OWNERS.iter().position(|row| row.contains(&words(path).next().unwrap()));
    for (name, code) in code_in("crates/broker/src") {
        let own = rank(&name).unwrap_or_else(|| panic!("{name} belongs to no listed owner"));
        assert!(
            !code.contains(&"super::".repeat(name.split('/').count())),
            "{name} leaves its folder by super"
        );
        for import in code.split("crate::").skip(1) {
            let line = import.lines().next().unwrap();
            assert!(rank(import).is_some_and(|other| other <= own), "{name} imports crate::{line}");
        }
    }
}

/// They read a client through `ClientView`, and change it through `Broker` and `Outgoing`.
#[test]
fn protocols_use_neither_each_other_nor_the_state_below_the_interface() {
    for (name, code) in code_in("crates/shard/src/protocols") {
        let own = words(&name).next().unwrap();
        for import in code.split("crate::protocols::").skip(1) {
            assert!(import.starts_with(own), "{name} imports another protocol");
        }
        for word in ["Client", "Clients", "ledger", "Partitions", "Feeds", "Lookahead"] {
            let is_allowed = own == "native" && word == "Lookahead";
            assert!(is_allowed || !words(&code).any(|used| used == word), "{name} uses {word}");
        }
    }
}

#[test]
fn shard_stays_small() {
    let files: Vec<_> =
        code_in("crates/shard/src").filter(|(.., code)| code.contains("impl Shard {")).collect();
    let lines: usize =
        files.iter().map(|(.., code)| code.lines().filter(|line| !line.trim().is_empty()).count()).sum();
    assert!(files.len() <= 4, "Shard has {lines} lines of code in {} files", files.len());
    assert!(lines <= 1200, "Shard has {lines} lines of code in {} files", files.len());
    let declaration =
        files.iter().find_map(|(.., code)| code.split("pub struct Shard {").nth(1)?.split('}').next());
    let fields = declaration.unwrap().matches(',').count();
    assert!(fields <= 16, "Shard has {fields} fields; give new state to an owner");
}

/// The `max_width` of `rustfmt.toml`.
const COLUMNS_MAX: usize = 110;

/// rustfmt does not check the width of comments. Code blocks, tables and URLs are exempt, because they can't
/// be wrapped.
#[test]
fn comments_are_wrapped_at_the_width_of_the_code() {
    let mut too_long = Vec::new();
    for path in ["crates", "node", "sim", "loom-tests", "fuzz"].into_iter().flat_map(sources) {
        let name = path.strip_prefix(root()).unwrap().display().to_string();
        let mut is_in_code_block = false;
        for (index, line) in std::fs::read_to_string(&path).unwrap().lines().enumerate() {
            let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
            let text = comment.trim_start_matches(['/', '!']).trim_start();
            if text.starts_with("```") {
                is_in_code_block = !is_in_code_block;
            }
            let is_exempt = is_in_code_block || text.starts_with('|') || text.contains("://");
            if !is_exempt && line.chars().count() > COLUMNS_MAX {
                too_long.push(format!("{name}:{}", index + 1));
            }
        }
    }
    assert!(too_long.is_empty(), "wrap these comments at {COLUMNS_MAX} columns: {too_long:#?}");
}
