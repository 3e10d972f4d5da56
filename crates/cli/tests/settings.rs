//! `check-config`, reloads under load, and the audit log.

use crate::command_line::{PROGRAM, Subscriber, client, fails, multibeam, output, scratch, wait_until};
use crate::identity_provider::{Provider, new_key};
use crate::node_process::NodeProcess;
use crate::sdk::User;
use multibeam_node::config::capacity::SIZED_KEYS;
use multibeam_node::config::{LimitsFile, NodeConfig, keys};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::mpsc;

fn write_config(node: &NodeProcess, text: &str) {
    std::fs::write(node.data_dir().join("node.toml"), text).unwrap();
}

fn reload(node: &NodeProcess, text: &str) -> String {
    write_config(node, text);
    output(multibeam(&["reload", "--json", "--admin", &node.admin().to_string()])).good().stdout
}

#[test]
fn check_config_prints_values_sources_and_warnings() {
    let file = scratch("check-config").join("node.toml");
    std::fs::write(
        &file,
        "listen = '0.0.0.0:1'\n[auth]\nanonymous = 'all'\n[limits]\nstop_deadline_ms = 5\n",
    )
    .unwrap();
    let mut command = multibeam(&[
        "check-config",
        "--config",
        file.to_str().unwrap(),
        "--set",
        "limits.ack_timeout_ms=1000",
    ]);
    command.env("MULTIBEAM_LIMITS_STOP_DEADLINE_MS", "7");
    let printed = output(command).good().stdout;
    for parts in [
        &["limits.stop_deadline_ms ", " 7 ", "reload", "MULTIBEAM_LIMITS_STOP_DEADLINE_MS"][..],
        &["listen ", "restart", "node.toml, line 1"],
        &["limits.publish_window_bytes ", "65536", "default"],
        &["warning: anybody"],
        &["warning: ", "limits.ack_timeout_ms"],
    ] {
        assert!(
            printed.lines().any(|line| parts.iter().all(|part| line.contains(part))),
            "{parts:?} in {printed}"
        );
    }
    fails(&["check-config", "--token-key", "missing.pem"], 1, &["missing.pem"]);
}

#[test]
fn check_config_warns_of_unsafe_files_and_prints_no_password() {
    let file = scratch("open-files").join("acl");
    std::fs::write(&file, "user ann\npattern readwrite #").unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o666)).unwrap();
    let mut command = multibeam(&[
        "check-config",
        "--json",
        "--set",
        "auth.url=https://node:hunter2@a.example/?key=hunter2",
    ]);
    command.env("MULTIBEAM_AUTH_ACL_FILE", &file).env("MULTIBEAM_AUTH_PASSWORD_FILE", "/dev/null");
    let printed = output(command).good().stdout;
    assert!(printed.contains("pattern in line 2"), "{printed}");
    assert!(printed.contains(&format!("may change {}", file.display())), "{printed}");
    assert!(printed.contains("a.example"), "{printed}");
    assert!(!printed.contains("hunter2"), "{printed}");
}

/// A line of the file that changes this key.
fn changed(key: &str, secret: &str, jwks_url: &str) -> String {
    let limit = LimitsFile::ALL.iter().find(|limit| key.strip_prefix("limits.") == Some(limit.key));
    let value = match key {
        "trusted_proxies" | "admin_proxies" => "['10.0.0.0/8']".to_owned(),
        "connection_events" | "auth.jwks_grants_rights" => "true".to_owned(),
        "auth.authenticated" => "'subscribe news'".to_owned(),
        "auth.jwks_url" | "auth.url" => format!("'{jwks_url}'"),
        "auth.jwks_ca" | "auth.url_ca" => format!("'{}'", secret.replace("secret.key", "tls.pem")),
        "auth.password_file" | "auth.acl_file" => format!("'{}'", secret.replace("secret.key", "empty")),
        "presence" => "['load']".to_owned(),
        "auth.keys" => format!("['{secret}']"),
        "auth.limited_key" => format!("[{{ file = '{}' }}]", secret.replace("secret.key", "limited.key")),
        "auth.anonymous" => "'publish load, subscribe load, manage admin'".to_owned(),
        "auth.issuer" | "auth.audience" => "'x'".to_owned(),
        "auth.lifetime_max_ms" | "auth.clock_skew_max_ms" => "60000".to_owned(),
        "auth.url_cache_ms" | "auth.jwks_backdating_ms" => "1000".to_owned(),
        "websocket.origins" => "['https://example.org']".to_owned(),
        _ => (limit.expect(key).value(&NodeConfig::with_data_dir("x".into())) / 10 * 9).to_string(),
    };
    format!("{key} = {value}\n")
}

#[test]
fn each_setting_that_can_change_is_changed_under_load() {
    let secret = scratch("reload").join("secret.key");
    output(multibeam(&["token", "--key", secret.to_str().unwrap(), "anybody"])).good();
    crate::tls::issue(secret.parent().unwrap(), 3);
    std::fs::write(secret.with_file_name("empty"), "").unwrap();
    std::fs::write(secret.with_file_name("limited.key"), "x".repeat(32)).unwrap();
    let provider = Provider::start(new_key("jwks-reload").0);
    let node = NodeProcess::start(Command::new(PROGRAM), "");
    let user = User::start(&node.clients().to_string(), "load");
    let mut reloadable: Vec<String> =
        keys().into_iter().filter(|key| key.restart.is_none()).map(|key| key.name).collect();
    // With keys, the admin server needs the right that it has for anonymous callers.
    let last = [
        "auth.keys",
        "auth.limited_key",
        "auth.jwks_url",
        "auth.jwks_ca",
        "auth.authenticated",
        "auth.url",
        "auth.url_ca",
        "auth.url_cache_ms",
        "auth.password_file",
        "auth.acl_file",
    ];
    reloadable.sort_by_key(|key| last.iter().position(|it| it == key));
    let (stop, stopped) = mpsc::channel::<()>();
    let user = &user;
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for number in (0..).take_while(|_| stopped.try_recv() == Err(mpsc::TryRecvError::Empty)) {
                user.publish(&format!("{number}"));
                assert_eq!(user.message(), format!("{number}").as_bytes());
            }
        });
        let mut text = String::new();
        let mut applied = BTreeSet::new();
        let _stop = stop;
        for key in &reloadable {
            let before = user.stats().messages;
            wait_until("messages flow", || user.stats().messages > before);
            text += &changed(key, secret.to_str().unwrap(), &provider.url);
            let answer: Value = serde_json::from_str(&reload(&node, &text)).unwrap();
            for change in answer["changes"].as_array().unwrap() {
                // Sizes that are not configured follow other settings.
                let name = change["key"].as_str().unwrap();
                let is_sized = name.strip_prefix("limits.").is_some_and(|name| SIZED_KEYS.contains(&name));
                let is_implied = is_sized || (key == "auth.url" && name == "auth.url_cache_ms");
                let is_expected = if name == key { applied.insert(key) } else { is_implied };
                assert!(change["restart"].is_null(), "{answer}");
                assert!(is_expected, "{answer}");
            }
        }
        assert_eq!(applied.len(), reloadable.len());
    });
    wait_until("the shards have it", || node.metric("multibeam_admissions_max", "") == 9000);
    assert_eq!(node.metric("multibeam_accepted_total", ""), 1, "the client has reconnected");
}

#[test]
fn debug_log_of_one_module_is_switched_on_and_off_while_the_node_runs() {
    let log = scratch("debug-log").join("log");
    let mut command = multibeam(&["--log-level", "warn"]);
    command.stderr(std::fs::File::create(&log).unwrap());
    let node = NodeProcess::start(command, "");
    let admin = node.admin().to_string();
    let levels = |change: &[&str]| {
        output(multibeam(&[&["log-level", "--admin", &admin], change].concat())).good().stdout
    };
    let subscribe = |topic| Subscriber::start(node.clients(), &[topic], &[]);

    let _before = subscribe("before");
    assert_eq!(levels(&["delivery=debug"]), "warn,delivery=debug\n");
    assert_eq!(levels(&[]), "warn,delivery=debug\n");
    let _during = subscribe("during");
    output(client("pub", node.clients(), &["other", "1"])).good();
    assert_eq!(levels(&["warn"]), "warn\n");
    let _after = subscribe("after");
    fails(&["log-level", "delivry=debug", "--admin", &admin], 2, &["no module", "delivery"]);

    let log = std::fs::read_to_string(log).unwrap();
    let is_logged = |topic| {
        let parts = ["DEBUG", "shard-", "subscription started", &format!("topic={topic:?}")];
        log.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    };
    assert_eq!(["before", "during", "after"].map(is_logged), [false, true, false], "{log}");
    assert!(!log.contains("closing a client"), "another module has logged: {log}");
}

#[test]
fn reload_ends_only_subscriptions_without_a_right_and_is_audited() {
    let log = scratch("audit").join("log");
    let mut command = multibeam(&["--log-level", "warn"]);
    command.stderr(std::fs::File::create(&log).unwrap());
    let node = NodeProcess::start(command, "");
    let user = User::start(&node.clients().to_string(), "a");
    let mut other = Subscriber::start(node.clients(), &["b"], &[]);
    write_config(&node, "shards = 0");
    fails(&["reload", "--admin", &node.admin().to_string()], 1, &["shards = 0"]);
    write_config(&node, "shards = 7\n[auth]\nanonymous = 'publish a, subscribe a'");
    node.signal(Signal::HUP);
    other.error_line("FORBIDDEN");
    user.publish("1");
    assert_eq!((user.message(), user.stats().connects), (b"1".to_vec(), 1));
    assert!(output(client("pub", node.clients(), &["b", "1"])).stderr.contains("FORBIDDEN"));
    output(multibeam(&["notice", "$notice.news", "hello", "--admin", &node.admin().to_string()])).good();
    let log = std::fs::read_to_string(log).unwrap();
    for parts in [
        &["audit", "from=127.0.0.1", "action=/reload", "status=409"][..],
        &["audit", "from=SIGHUP", "status=200"],
        &["needs a restart", "shards"],
        &["audit", "action=/publish", "$notice.news", "status=200"],
    ] {
        assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?} in {log}");
    }
}
