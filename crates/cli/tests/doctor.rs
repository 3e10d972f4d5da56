//! `doctor`, `ready` and `completions` with the real binary.

use crate::command_line::{PROGRAM, fails, multibeam, node, output, scratch, wait_until};
use crate::node_process::NodeProcess;
use std::process::Command;

#[test]
fn doctor_reads_the_limit_of_open_files_and_finds_a_port_in_use() {
    let node = node();
    let folder = scratch("doctor");
    let doctor = |open_files: u32| {
        let listen = node.clients();
        let data = folder.join("data");
        let script = format!(
            "ulimit -n {open_files}; exec \"$0\" doctor --json --shards 2 --listen {listen} --data-dir \"$1\""
        );
        crate::command_line::Ended::from(
            Command::new("sh").args(["-c", &script, PROGRAM]).arg(data).output().unwrap(),
        )
    };
    let report = doctor(1024).good().json().remove(0);
    assert_eq!(report["limited_by"], "open files");
    assert!((512..1024 - 64).contains(&report["connections"].as_u64().unwrap()), "{report}");
    let level = |name: &str| {
        report["findings"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap()["level"].clone()
    };
    assert_eq!([level("client port"), level("disk"), level("kernel")], ["warning", "ok", "ok"]);
    let refused = doctor(100);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("may open 100 files"), "{refused:?}");
    std::fs::remove_dir(&folder).expect("the command leaves no files");
}

#[test]
fn ready_succeeds_only_for_a_ready_node() {
    let single = node();
    let admin = single.admin().to_string();
    wait_until("ready", || output(multibeam(&["ready", "--admin", &admin])).code == Some(0));
    let config = "[cluster]\nlisten = '127.0.0.1:0'\nadvertise = '127.0.0.1:1'\n";
    let waiting = NodeProcess::start(Command::new(PROGRAM), config);
    fails(&["ready", "--admin", &waiting.admin().to_string()], 1, &["not ready: not in a cluster yet"]);
}

#[test]
fn bash_completes_subcommands() {
    let script = r#"source <("$0" completions bash)
        COMP_WORDS=(multibeam cluster boo) COMP_CWORD=2; _multibeam multibeam boo cluster; echo "${COMPREPLY[@]}""#;
    let completed = Command::new("bash").args(["-c", script, PROGRAM]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&completed.stdout), "bootstrap\n", "{completed:?}");
}
