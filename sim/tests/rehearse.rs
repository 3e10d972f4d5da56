//! The command `rehearse`: its input, its output and its exit codes. The command `cases` has the rehearsals
//! of bad configurations.

use multibeam_sim::rehearsal::Settings;
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Runs a command line, and returns its exit code, output and errors.
fn run(line: &str) -> (i32, String, String) {
    let words = shlex::split(line).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_multibeam-sim"));
    let output = command.current_dir(env!("CARGO_TARGET_TMPDIR")).args(&words[1..]).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn limits_decide_the_exit_code_and_the_replay_gives_the_same_result() {
    let command =
        "multibeam-sim rehearse --nodes 1 --seed 7 --class '>' --event node-killed --set storage=memory";
    let limits = "--lose-nothing --no-operator --pause-max-ms 10000";
    let (code, json, _) = run(&format!("{command} {limits} --json --report rehearsal.html"));
    let result: Value = serde_json::from_str(&json).unwrap();
    assert_eq!((code, result["failures"].as_array().unwrap().len()), (1, 3), "{json}");

    let html =
        std::fs::read_to_string(Path::new(env!("CARGO_TARGET_TMPDIR")).join("rehearsal.html")).unwrap();
    for part in ["<code>&gt;</code>", "all history", "down: killed", "--event node-killed --log"] {
        assert!(html.contains(part), "{part}");
    }

    let replay = result["runs"][0]["replay"].as_str().unwrap();
    let (code, again, _) = run(&replay.replace("--log", "--json"));
    assert_eq!((code, &serde_json::from_str::<Value>(&again).unwrap()["runs"]), (0, &result["runs"]));

    let (code, table, _) = run(&format!("{command} --lose-nothing --set storage=disk"));
    assert_eq!(code, 0, "{table}");
    assert!(table.contains("restore the node"), "{table}");
    assert!(table.ends_with("All limits are met.\n"), "{table}");
}

#[test]
fn bad_input_is_explained_before_anything_runs() {
    for (options, expected) in [
        ("--config missing.toml", "can't read the configuration file missing.toml"),
        ("--set cluster.lease=1", "did you mean cluster.lease_ms?"),
        ("--class chat", "choose from 'user.{id}.msg', '>'"),
        ("--set replicas=3", "under [[class]]"),
        ("--zones 4", "raise --nodes"),
        ("--event burst --skip burst", "leaves no event"),
        ("--report missing/report.html", "can't write the report"),
    ] {
        let (code, output, error) = run(&format!("multibeam-sim rehearse {options}"));
        assert_eq!(code, 2, "{options}: {error}");
        assert!(output.is_empty(), "{options}: {error}");
        assert!(error.contains(expected), "{options}: {error}");
    }
}

#[test]
fn settings_load_without_the_files_that_they_name_and_for_a_fixed_machine() {
    let text =
        include_str!("../../deploy/cluster.toml").replace("[cluster]\n", "[cluster]\nlease_ms = 1_500\n");
    let config = Settings::parse("node.toml", &text).unwrap().load().unwrap();
    assert_eq!(config.cluster.times.lease, Duration::from_millis(1_500));
    assert_eq!(config.shard.classes.iter().next().unwrap().1.pattern.as_str(), "chat.{room}.>");
    assert_eq!((config.shards, config.messages_bytes_max), (2, 1 << 30));
}

#[test]
fn error_in_the_settings_names_the_line() {
    let error = Settings::parse("node.toml", "[cluster]\n\nvoters = 99").unwrap().load().unwrap_err();
    let error = format!("{error:#}");
    assert!(error.starts_with("node.toml, line 3: cluster.voters = 99 is out of range"), "{error}");
}
