//! Output and files of the `cluster` commands.

use crate::command_line::{Ended, fails, multibeam, output, scratch};
use multibeam_node::config::LinkTlsFiles;
use multibeam_node::peer::link_tls::LinkTls;
use rustls::time_provider::DefaultTimeProvider;
use serde_json::json;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

fn init_ca(out: &Path, rest: &[&str]) -> Ended {
    output(multibeam(&[&["cluster", "init-ca", "--out", out.to_str().unwrap()], rest].concat()))
}

/// Loads the TLS settings of a node from the configuration lines in `printed`.
fn configured(printed: &str, node: &str) -> LinkTls {
    let (_, section) = printed.split_once(&format!("in the configuration of {node}:\n")).unwrap();
    let section: toml::Table = section.split("\n\n").next().unwrap().parse().unwrap();
    let path = |key: &str| section["cluster"]["tls"][key].as_str().unwrap().into();
    let files = LinkTlsFiles { ca: path("ca"), certificate: path("certificate"), key: path("key") };
    LinkTls::load(&files, Arc::new(DefaultTimeProvider)).unwrap()
}

/// A byte goes from `a` to `b` over a socket, which is dialled by its address.
#[track_caller]
fn linked(a: &LinkTls, b: &LinkTls) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accept = async {
            let mut accepted = b.accept(listener.accept().await.unwrap().0).await.unwrap();
            accepted.read_u8().await.unwrap()
        };
        let dial = async {
            let stream = TcpStream::connect(address).await.unwrap();
            let mut dialled = a.dial(stream, &address.ip().to_string()).await.unwrap();
            dialled.write_all(b"x").await.unwrap();
            dialled.flush().await.unwrap();
            dialled
        };
        assert_eq!(tokio::join!(dial, accept).1, b'x');
    });
}

/// Names, modes and contents of the files of a folder.
fn files(out: &Path) -> BTreeMap<String, (u32, String)> {
    let file = |entry: std::io::Result<std::fs::DirEntry>| {
        let path = entry.unwrap().path();
        let mode = path.metadata().unwrap().permissions().mode() & 0o777;
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        (name, (mode, std::fs::read_to_string(path).unwrap()))
    };
    std::fs::read_dir(out).unwrap().map(file).collect()
}

#[test]
fn init_ca_certificates_link_nodes() {
    let dir = scratch("init-ca");
    let out = dir.join("a/certs");
    let made = init_ca(&out, &["--node", "node-1,127.0.0.1", "--node", "node-2,127.0.0.1,::1"]).good();
    assert!(made.stdout.contains("made node-2.pem and node-2.key for node-2, 127.0.0.1, ::1, valid until 2"));
    let path = out.canonicalize().unwrap().join("ca.key");
    assert!(made.stderr.contains("for tests only"), "{made:?}");
    assert!(made.stderr.contains(path.to_str().unwrap()), "{made:?}");
    let first = files(&out);
    let names: Vec<&str> = first.keys().map(String::as_str).collect();
    assert_eq!(names, ["ca.key", "ca.pem", "node-1.key", "node-1.pem", "node-2.key", "node-2.pem"]);
    for (name, (mode, _)) in &first {
        assert!(!name.ends_with(".key") || *mode == 0o600, "{name} has mode {mode:o}");
    }
    let one = configured(&made.stdout, "node-1");
    let two = configured(&made.stdout, "node-2");
    linked(&one, &two);
    linked(&two, &one);

    // Issue one more certificate with the same CA.
    let more = init_ca(&out, &["--node", "node-3,127.0.0.1"]).good();
    assert!(more.stdout.starts_with("used the CA in "), "{more:?}");
    let three = configured(&more.stdout, "node-3");
    linked(&one, &three);
    linked(&three, &two);
    let mut second = files(&out);
    assert!(second.remove("node-3.pem").is_some());
    assert!(second.remove("node-3.key").is_some());
    assert!(first == second, "existing files changed");
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn init_ca_prints_json() {
    let dir = scratch("init-ca-json").canonicalize().unwrap();
    let out = dir.join("certs");
    let path = |name: &str| out.join(name).to_str().unwrap().to_owned();
    for made in [true, false] {
        let node = if made { "n1" } else { "n2" };
        let hosts = format!("{node},10.0.0.1");
        let args = ["cluster", "init-ca", "--out", "certs", "--node", &hosts, "--days", "1", "--json"];
        let mut command = multibeam(&args);
        // The paths in a configuration must be absolute.
        command.current_dir(&dir);
        let printed = output(command).good();
        let [ca, line] = <[_; 2]>::try_from(printed.json()).unwrap();
        let until = ca["valid_until"].clone();
        assert_eq!(until.is_string(), made);
        let expected =
            json!({ "ca": path("ca.pem"), "key": path("ca.key"), "made": made, "valid_until": until });
        assert_eq!(ca, expected);
        let until = line["valid_until"].clone();
        let certificate = path(&format!("{node}.pem"));
        let key = path(&format!("{node}.key"));
        let expected = json!({
            "node": node,
            "hosts": [node, "10.0.0.1"],
            "ca": path("ca.pem"),
            "certificate": certificate,
            "key": key,
            "valid_until": until,
        });
        assert_eq!(line, expected);
    }
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn init_ca_never_overwrites_files() {
    let out = scratch("init-ca-again");
    init_ca(&out, &["--node", "node-1"]).good();
    std::fs::remove_file(out.join("node-1.pem")).unwrap();
    let before = files(&out);
    let again = init_ca(&out, &["--node", "node-2", "--node", "node-1"]);
    assert_eq!(again.code, Some(1), "{again:?}");
    let named = out.join("node-1.key");
    assert!(again.stderr.contains(&format!("{} already exists", named.display())), "{again:?}");
    assert!(before == files(&out));
    std::fs::remove_dir_all(&out).unwrap();
}

#[test]
fn init_ca_refuses_mismatched_ca_and_key() {
    let out = scratch("init-ca-pair");
    let other = scratch("init-ca-other");
    init_ca(&other, &["--node", "node-1"]).good();
    let copy = |name: &str| std::fs::copy(other.join(name), out.join(name)).unwrap();
    let refused = |part: &str| {
        let before = files(&out);
        let ended = init_ca(&out, &["--node", "node-9"]);
        assert_eq!((ended.code, ended.stderr.lines().count()), (Some(1), 1), "{ended:?}");
        assert!(ended.stderr.contains(part), "{ended:?}");
        assert!(ended.stderr.contains(out.to_str().unwrap()), "{ended:?}");
        assert!(before == files(&out), "{part}");
    };
    copy("ca.pem");
    refused("ca.pem exists, but ca.key is missing");
    std::fs::copy(other.join("node-1.key"), out.join("ca.key")).unwrap();
    refused("are not a pair");
    std::fs::write(out.join("ca.key"), "no key").unwrap();
    refused("must be an Ed25519 key");
    copy("ca.key");
    std::fs::remove_file(out.join("ca.pem")).unwrap();
    refused("ca.key exists, but ca.pem is missing");
    copy("ca.pem");
    init_ca(&out, &["--node", "node-9"]).good();
    for dir in [out, other] {
        std::fs::remove_dir_all(dir).unwrap();
    }
}

#[test]
fn wrong_arguments() {
    for (line, parts) in [
        ("cluster", &["subcommand", "init-ca"][..]),
        ("cluster init-ca --node a", &["--out"]),
        ("cluster init-ca --out x", &["--node"]),
        ("cluster init-ca --out x --node a:1", &["a:1", "without a port"]),
        ("cluster init-ca --out x --node a,,b", &["neither a name nor an IP address"]),
        ("cluster init-ca --out x --node ca", &["can't be 'ca'"]),
        ("cluster init-ca --out x --node a --node a,b", &["two nodes have the first host a"]),
        ("cluster init-ca --out x --node a --days 0", &["--days"]),
        ("cluster init-ca --out x --node a --days 3651", &["--days"]),
    ] {
        fails(&line.split(' ').collect::<Vec<_>>(), 2, parts);
    }
    for (out, part) in [("/dev/null", "/dev/null"), ("/proc/no/such", "/proc/no/such")] {
        fails(&["cluster", "init-ca", "--out", out, "--node", "a"], 1, &[part, "--out"]);
    }
}
