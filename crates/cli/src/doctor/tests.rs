//! Tests of the checks, on made-up machines.

use super::machine::{Disk, Machine, Port, Table, port_ranges};
use super::{Level, Report, judge};
use multibeam_model::class::ClassSet;
use multibeam_node::config::capacity::{TOKEN_BYTES, connection_bytes, reserved_bytes};
use multibeam_node::config::{Cgroup, NodeConfig, Origin};
use std::io::ErrorKind;
use std::time::Duration;

const GIB: usize = 1 << 30;

type Change = fn(&mut Machine);

/// A single node with all classes in memory.
fn in_memory() -> NodeConfig {
    let mut config = NodeConfig { shards: 4, ..NodeConfig::with_data_dir("data".into()) };
    config.shard.classes = ClassSet::default().into();
    config
}

fn member() -> NodeConfig {
    let mut config = in_memory();
    config.cluster.listen = Some("127.0.0.1:7401".parse().unwrap());
    config
}

fn member_with_configured_size() -> NodeConfig {
    let mut config = member();
    config.sources.insert("limits.messages_bytes_max".to_owned(), Origin::Flag("--set".to_owned()));
    config
}

fn disk(median_ms: u64, max_ms: u64) -> Disk {
    let [sync_median, sync_max] = [median_ms, max_ms].map(Duration::from_millis);
    Disk {
        sync_median,
        sync_max,
        is_memory: false,
        is_overlay: false,
        free_bytes: 50 << 30,
        volume_bytes: 100 << 30,
    }
}

/// Applies a change to a machine that could hold more connections than the settings allow, and checks it.
fn judged(config: &NodeConfig, change: Change) -> Report {
    let large = Some(Table { used: 1000, max: 10_000_000 });
    let mut machine = Machine {
        open_files_max: 8_000_000,
        open_files_ceiling: Some(16_000_000),
        files: large,
        epoll_watches: large,
        conntrack: large,
        memory_bytes: Some(64 * GIB),
        cgroup: Cgroup { memory_bytes: Some(128 * GIB), cpu_quota: Some(4.0) },
        cores: 8,
        ports: vec![Port { name: "client port", key: "listen", address: config.listen, error: None }],
        ephemeral_ports: Some(32_768..=60_999),
        reserved_ports: Vec::new(),
        backlog_max: Some(4096),
        tcp_pressure_pages: Some(4_000_000),
        clock_source: Some("tsc".to_owned()),
        is_clock_synchronised: Some(true),
        disk: Ok(disk(1, 99)),
        kernel: "5.11.0-27-generic".to_owned(),
    };
    change(&mut machine);
    judge(&machine, config)
}

/// Name, level and remedy of each check that did not pass.
fn complaints(report: &Report) -> Vec<(&str, Level, &str)> {
    let bad = report.findings.iter().filter(|finding| finding.level != Level::Ok);
    bad.map(|finding| (finding.name, finding.level, finding.remedy.as_deref().unwrap_or(""))).collect()
}

#[test]
fn lowest_limit_says_how_many_connections_fit() {
    let config = member_with_configured_size();
    let fit = |bytes| (bytes - reserved_bytes(&config, bytes)) / connection_bytes(&config);
    let cases: [(Change, &str, usize, &str); 7] = [
        (|_| (), "settings", 4_000_000, "connections_per_shard_max"),
        (|it| it.memory_bytes = Some(16 * GIB), "memory", fit(16 * GIB), "add memory"),
        (|it| it.cgroup.memory_bytes = Some(8 * GIB), "memory", fit(8 * GIB), "MemoryMax="),
        (|it| it.cgroup.memory_bytes = Some(7 * GIB), "memory", fit(7 * GIB), "remove messages_bytes_max"),
        (
            |it| it.files = Some(Table { used: 1000, max: 51_000 }),
            "files of the system",
            50_000,
            "fs.file-max=102000",
        ),
        (
            |it| it.epoll_watches = Some(Table { used: 0, max: 20_000 }),
            "epoll watches",
            20_000,
            "watches=40000",
        ),
        (
            |it| it.conntrack = Some(Table { used: 536, max: 65_536 }),
            "connection tracking",
            65_000,
            "max=131072",
        ),
    ];
    for (change, name, connections, remedy) in cases {
        let report = judged(&config, change);
        assert_eq!((report.limited_by, report.connections), (name, connections));
        assert!(report.findings[0].remedy.as_ref().unwrap().contains(remedy), "{report:?}");
        assert_eq!(complaints(&report), []);
    }
}

#[test]
fn tokens_leave_memory_for_fewer_connections() {
    let mut config = member();
    let each = connection_bytes(&config) + TOKEN_BYTES;
    config.auth.key_files = vec!["key".into()];
    let left = 8 * GIB - reserved_bytes(&config, 8 * GIB);
    assert_eq!(judged(&config, |it| it.memory_bytes = Some(8 * GIB)).connections, left / each);
}

#[test]
fn default_sizes_use_the_memory_of_small_and_large_machines() {
    let machines: [(usize, Change); 4] = [
        (GIB / 2, |it| it.cgroup.memory_bytes = Some(GIB / 2)),
        (GIB, |it| it.memory_bytes = Some(GIB)),
        (16 * GIB, |it| it.memory_bytes = Some(16 * GIB)),
        (48 * GIB, |it| {
            it.memory_bytes = Some(48 * GIB);
            it.tcp_pressure_pages = Some(8_000_000);
        }),
    ];
    for (memory_bytes, change) in machines {
        let mut config = member();
        multibeam_node::config::capacity::choose_sizes(&mut config, memory_bytes);
        let report = judged(&config, change);
        let of = |name| report.findings.iter().find(|it| it.name == name).unwrap().connections.unwrap();
        assert_eq!((complaints(&report), report.limited_by), (vec![], "settings"), "{memory_bytes}");
        assert!(of("memory") - of("settings") < config.shards, "{report:?}");
    }
}

#[test]
fn each_defect_is_one_finding_with_its_remedy() {
    use Level::{Error, Unknown, Warning};
    let cases: [(Change, &str, Level, &str); 18] = [
        (|it| it.open_files_max = 1024, "open files", Warning, "LimitNOFILE="),
        (|it| it.open_files_max = 512, "open files", Error, "LimitNOFILE="),
        (
            |it| {
                it.open_files_max = 4096;
                it.open_files_ceiling = Some(4096);
            },
            "open files",
            Warning,
            "nr_open=8192",
        ),
        (|it| it.cgroup.memory_bytes = Some(GIB), "memory", Warning, "remove messages_bytes_max"),
        (|it| it.ports[0].error = Some(ErrorKind::AddrInUse), "client port", Warning, "change listen"),
        (|it| it.ports[0].error = Some(ErrorKind::AddrNotAvailable), "client port", Error, "set listen"),
        (
            |it| {
                it.ephemeral_ports = Some(1024..=65_535);
                it.reserved_ports = port_ranges("2000-2010");
            },
            "ephemeral ports",
            Warning,
            "reserved_ports=2000-2010,7400",
        ),
        (|it| it.backlog_max = Some(4095), "listen backlog", Warning, "somaxconn=4096"),
        (|it| it.tcp_pressure_pages = Some(3_999_999), "TCP memory", Warning, "'3000000 4000000 6000000'"),
        (|it| it.tcp_pressure_pages = None, "TCP memory", Unknown, ""),
        (|it| it.clock_source = Some("hpet".to_owned()), "clock source", Warning, "current_clocksource"),
        (|it| it.is_clock_synchronised = Some(false), "clock", Warning, "set-ntp"),
        (|it| it.disk = Ok(disk(1, 800)), "disk", Warning, "faster disk"),
        (|it| it.disk = Ok(disk(800, 800)), "disk", Error, "consensus_timeout_ms"),
        (|it| it.disk = Ok(Disk { is_memory: true, ..disk(0, 0) }), "disk", Warning, "on a disk"),
        (|it| it.disk = Err(ErrorKind::PermissionDenied.into()), "disk", Error, "data_dir"),
        (|it| it.kernel = "5.4.0".to_owned(), "kernel", Error, "Linux 5.11"),
        (|it| it.cgroup.cpu_quota = Some(3.5), "CPU", Warning, "CPUQuota="),
    ];
    for (change, name, level, remedy) in cases {
        let report = judged(&member_with_configured_size(), change);
        let found = complaints(&report);
        assert_eq!(found.len(), 1, "expected {name}, {level:?}, {remedy}; found {found:?}");
        assert_eq!(
            (found[0].0, found[0].1),
            (name, level),
            "expected {name}, {level:?}, {remedy}; found {found:?}"
        );
        assert!(found[0].2.contains(remedy), "expected {name}, {level:?}, {remedy}; found {found:?}");
    }
}

#[test]
fn reserved_port_and_slow_disk_of_a_single_node_are_no_defects() {
    let report = judged(&in_memory(), |it| {
        it.ephemeral_ports = Some(1024..=65_535);
        it.reserved_ports = port_ranges("2000-2010,7400");
        it.disk = Ok(disk(1000, 1000));
    });
    assert_eq!(complaints(&report), []);
}

#[test]
fn data_directory_is_checked_for_messages_only_if_a_class_is_on_disk() {
    let on_disk = NodeConfig { shards: 4, ..NodeConfig::with_data_dir("data".into()) };
    assert_eq!(complaints(&judged(&on_disk, |_| ())), []);
    let cases: [(Change, &str); 4] = [
        (|it| it.disk = Ok(Disk { is_memory: true, ..disk(0, 0) }), "put data_dir on a disk"),
        (|it| it.disk = Ok(Disk { is_overlay: true, ..disk(1, 1) }), "mount a persistent volume at data_dir"),
        (
            |it| it.disk = Ok(Disk { free_bytes: 1 << 20, ..disk(1, 1) }),
            "free some space, or enlarge the volume",
        ),
        (|it| it.disk = Ok(disk(300, 300)), "put data_dir on a faster disk"),
    ];
    for (change, remedy) in cases {
        assert_eq!(complaints(&judged(&on_disk, change)), [("messages on disk", Level::Warning, remedy)]);
        assert_eq!(complaints(&judged(&in_memory(), change)), []);
    }
}
