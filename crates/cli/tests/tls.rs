//! TLS on the client port of real nodes.

use crate::command_line::{PROGRAM, client, output, scratch, wait_until};
use crate::node_process::NodeProcess;
use crate::processes::three;
use rcgen::{CertificateParams, KeyPair};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Writes `tls.pem` and `tls.key`, and returns the section that names them.
pub(crate) fn issue(folder: &Path, days: i64) -> String {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let key = KeyPair::generate().unwrap();
    params.not_after =
        time::OffsetDateTime::now_utc() + time::Duration::days(days) + time::Duration::hours(12);
    fs::write(folder.join("tls.key"), key.serialize_pem()).unwrap();
    fs::write(folder.join("tls.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    format!("[tls]\ncertificate = '{0}/tls.pem'\nkey = '{0}/tls.key'\n", folder.display())
}

/// Publishes with TLS, and returns the error.
fn publish(node: &NodeProcess, trusted: &Path) -> String {
    let ended = output(client("pub", node.clients(), &["a.b", "x", "--tls-ca", trusted.to_str().unwrap()]));
    assert_eq!(ended.code == Some(0), ended.stderr.is_empty(), "{ended:?}");
    ended.stderr
}

#[test]
fn certificate_is_replaced_without_a_restart_and_refusals_are_logged() {
    let folder = scratch("tls-reload");
    let certificate = folder.join("tls.pem");
    let first = folder.join("first.pem");
    let log = folder.join("log");
    let mut command = Command::new(PROGRAM);
    command.stderr(File::create(&log).unwrap());
    let node = NodeProcess::start(command, &issue(&folder, 3));
    let logged = |parts: &[&str]| {
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        wait_until(&format!("the log has {parts:?}"), || {
            fs::read_to_string(&log).unwrap().lines().any(has_all)
        });
    };
    fs::copy(&certificate, &first).unwrap();
    assert_eq!(publish(&node, &first), "");
    logged(&["WARN", "expires soon", "days_left=3"]);
    let days_left = || node.metric("multibeam_tls_certificate_left_seconds", "") / 86_400;
    assert_eq!(days_left(), 3);

    let plain = output(client("pub", node.clients(), &["a.b", "x"]));
    assert!(plain.stderr.contains("TLS_REQUIRED"), "{plain:?}");
    assert!(plain.stderr.contains("--tls-ca FILE"), "{plain:?}");
    logged(&["client refused", "client=127.0.0.1", "code=204"]);

    fs::write(folder.join("tls.key"), "half written").unwrap();
    logged(&["WARN", "not reloaded", "tls.key"]);
    assert_eq!(publish(&node, &first), "");
    issue(&folder, 90);
    wait_until("it is reloaded", || days_left() == 90);
    assert_eq!(publish(&node, &certificate), "");
    let https = |trusted: &Path| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "30", "--cacert"]).arg(trusted);
        curl.arg(format!("https://{}/healthz", node.admin())).output().unwrap().status.success()
    };
    assert_eq!([https(&certificate), https(&first)], [true, false], "the admin server has the new one");
    let error = publish(&node, &first);
    assert!(error.contains("invalid peer certificate"), "{error}");
    assert!(error.contains("--tls-ca is the CA that issued it"), "{error}");
    logged(&["client refused", "client=127.0.0.1", "code=106"]);
}

#[test]
fn self_signed_certificate_is_kept_and_its_key_is_private() {
    let command = || {
        let mut command = Command::new(PROGRAM);
        command.arg("--tls-self-signed");
        command
    };
    let node = NodeProcess::start(command(), "");
    let trusted = scratch("tls-self-signed").join("trusted.pem");
    fs::copy(node.data_dir().join("tls.pem"), &trusted).unwrap();
    let node = NodeProcess::start_in(command(), "", node.stop().1);
    assert_eq!(publish(&node, &trusted), "");
    output(client("pub", node.clients(), &["a.b", "without TLS"])).good();
    // The consensus has the keys of session tickets.
    for file in ["tls.key", "consensus"] {
        assert_eq!(
            fs::metadata(node.data_dir().join(file)).unwrap().permissions().mode() & 0o77,
            0,
            "{file}"
        );
    }
}

#[test]
fn openssl_resumes_its_session_at_another_node() {
    if Command::new("openssl").arg("version").output().is_err() {
        return println!("*** SKIPPED: openssl is not installed");
    }
    let folder = scratch("tls-resume");
    let nodes = three(&issue(&folder, 90));
    let session = folder.join("session.pem");
    let connect = |node: &NodeProcess, option: &str| {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-ign_eof", "-connect", &node.clients().to_string(), option]).arg(&session);
        let mut child =
            openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        // The node answers this with BYE, after the ticket. For less than a whole header, it would wait until
        // its time-out.
        let _ = child.stdin.take().unwrap().write_all(&[0xff; 32]);
        String::from_utf8_lossy(&child.wait_with_output().unwrap().stdout).into_owned()
    };
    wait_until("the cluster has a key", || {
        connect(&nodes[0], "-sess_out").contains("Session Ticket arrived")
    });
    for node in &nodes[1..] {
        wait_until("it resumes", || connect(node, "-sess_in").contains("Reused, TLSv1.3"));
        assert_eq!(node.metric("multibeam_tls_resumed_total", ""), 1);
    }
}
