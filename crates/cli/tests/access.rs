//! Access to real nodes: the authentication methods that listeners require, revocation lists, limited keys,
//! and refusals in the audit log.

use crate::command_line::{PROGRAM, fails, multibeam, output, scratch};
use crate::mqtt::{Device, PASSWORDS};
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use multibeam_wire::mqtt::Connect;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

type TlsDevice = Device<StreamOwned<ClientConnection, TcpStream>>;

/// A node with client certificates for `oven` and `press`, and with a password for `ann`.
struct Site {
    dir: PathBuf,
    node: NodeProcess,
    listeners: Vec<SocketAddr>,
}

fn openssl(dir: &Path, arguments: &str) -> String {
    let mut command = Command::new("openssl");
    command.args(arguments.split(' ')).current_dir(dir);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn issue(dir: &Path, name: &str, options: &str) {
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    openssl(
        dir,
        &format!(
            "req -config /dev/null -x509 {key} -keyout {name}.key -out {name}.pem -subj /CN={name} {options}"
        ),
    );
}

fn issue_authority(dir: &Path) {
    issue(dir, "ca", "-addext basicConstraints=critical,CA:TRUE");
}

impl Site {
    /// The node has a listener for each value of `require`.
    fn start(name: &str, requirements: &[&str]) -> Self {
        let dir = scratch(name);
        issue_authority(&dir);
        for name in ["localhost", "oven", "press"] {
            issue(&dir, name, &format!("-CA ca.pem -CAkey ca.key -addext subjectAltName=DNS:{name}"));
        }
        fs::write(dir.join("passwords"), PASSWORDS).unwrap();
        fs::write(dir.join("acl"), "pattern %u").unwrap();
        let mut config = format!(
            "tls = {{ certificate = '{0}/localhost.pem', key = '{0}/localhost.key', client_ca \
             = '{0}/ca.pem' }}\n\
             auth = {{ password_file = '{0}/passwords', acl_file = '{0}/acl' }}\n",
            dir.display()
        );
        let listeners = free_addresses(requirements.len());
        for (address, require) in listeners.iter().zip(requirements) {
            config += &format!("[[listener]]\naddress = '{address}'\nrequire = [{require}]\n");
        }
        Self { node: NodeProcess::start(Command::new(PROGRAM), &config), dir, listeners }
    }

    /// Returns `None` if the client is refused.
    fn connect(
        &self,
        listener: usize,
        certificate: Option<&str>,
        password: Option<&str>,
    ) -> Option<TlsDevice> {
        let read = |name: &str| CertificateDer::from_pem_file(self.dir.join(format!("{name}.pem"))).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(read("ca")).unwrap();
        let builder = ClientConfig::builder_with_provider(multibeam_transport::tls::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match certificate {
            Some(name) => {
                let key = PrivateKeyDer::from_pem_file(self.dir.join(format!("{name}.key"))).unwrap();
                builder.with_client_auth_cert(vec![read(name)], key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        let tls = ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
        let connect = Connect {
            is_clean: true,
            username: password.map(|_| "ann"),
            password: password.map(str::as_bytes),
            ..Connect::default()
        };
        let (device, code, _) = Device::connect_through(
            self.listeners[listener],
            |socket| StreamOwned::new(tls, socket),
            connect,
        );
        (code == 0).then_some(device)
    }

    fn reload(&self) {
        output(multibeam(&["reload", "--admin", &self.node.admin().to_string()])).good();
    }
}

#[test]
fn each_listener_checks_the_auth_methods_that_it_requires() {
    let oven = Some("oven");
    let attempts =
        [(oven, Some("secret")), (oven, Some("wrong")), (oven, None), (None, Some("secret")), (None, None)];
    let cases = [
        ("'certificate', 'password'", ["ann", "", "", "", ""]),
        ("'certificate'", ["oven", "oven", "oven", "", ""]),
        ("'password'", ["ann", "", "", "ann", ""]),
        ("", ["ann", "", "", "", ""]),
    ];
    let site = Site::start("required-proofs", &cases.map(|(require, _)| require));
    for (listener, (require, expected)) in cases.into_iter().enumerate() {
        let users = attempts.map(|(certificate, password)| {
            let Some(mut device) = site.connect(listener, certificate, password) else { return "" };
            ["ann", "oven"].into_iter().find(|name| device.subscribe(name) == 1).unwrap()
        });
        assert_eq!(users, expected, "require = [{require}]");
    }
}

#[test]
fn certificate_with_two_common_names_names_no_user() {
    let site = Site::start("two-names", &["'certificate'"]);
    issue(
        &site.dir,
        "both",
        "-subj /CN=oven/CN=press -CA ca.pem -CAkey ca.key -addext extendedKeyUsage=clientAuth",
    );
    assert!(site.connect(0, Some("both"), None).is_none());
}

#[test]
fn node_with_logins_serves_only_an_operator_who_can_read_its_directory() {
    let site = Site::start("operator-secret", &[]);
    let admin = site.node.admin().to_string();
    let commands = [&["purge", "a", "--admin", &admin][..], &["cluster", "status", "--admin", &admin]];
    for command in commands {
        output(multibeam(command)).good();
    }
    fs::remove_file(site.node.data_dir().join("operator.json")).unwrap();
    for command in commands {
        fails(command, 1, &["also its operators"]);
    }
}

#[test]
fn list_that_cannot_be_read_is_reported_until_it_is_corrected() {
    let site = Site::start("damaged-list", &[]);
    let admin = site.node.admin().to_string();
    let path = site.dir.join("ca.pem");
    let authority = fs::read_to_string(&path).unwrap();
    let is_reported = || {
        output(multibeam(&["cluster", "status", "--admin", &admin]))
            .stdout
            .contains("settings were not reloaded")
    };
    fs::write(&path, [authority.as_bytes(), b"\x30\x82\x01\x00"].concat()).unwrap();
    let line = format!("line {}", authority.lines().count() + 1);
    fails(&["reload", "--admin", &admin], 1, &["ca.pem", &line, "DER"]);
    assert!(is_reported());
    fs::write(&path, format!("\u{feff}{}", authority.replace('\n', "\r\n"))).unwrap();
    site.reload();
    assert!(!is_reported());
}

#[test]
fn setting_authenticated_limits_the_users_of_a_password_file() {
    let passwords = scratch("narrow-passwords").join("passwords");
    fs::write(&passwords, PASSWORDS).unwrap();
    let config =
        format!("auth = {{ password_file = '{}', authenticated = 'subscribe news' }}", passwords.display());
    let node = NodeProcess::start(Command::new(PROGRAM), &config);
    let login =
        Connect { is_clean: true, username: Some("ann"), password: Some(b"secret"), ..Connect::default() };
    let (mut ann, ..) = Device::connect(node.clients(), login);
    assert_eq!([ann.subscribe("news"), ann.subscribe("user/+/msg")], [1, 0x80]);
}

#[test]
fn new_revocation_list_or_authority_closes_open_connections() {
    let site = Site::start("revocation-list", &["'certificate'"]);
    let [mut oven, mut press] = ["oven", "press"].map(|name| site.connect(0, Some(name), None).unwrap());
    let dir = &site.dir;
    fs::write(dir.join("ca.cnf"), "[own]\ndatabase = index\ncrlnumber = number\ndefault_md = sha256\n")
        .unwrap();
    fs::write(dir.join("index"), "").unwrap();
    fs::write(dir.join("number"), "01\n").unwrap();
    let authority = "ca -config ca.cnf -name own -cert ca.pem -keyfile ca.key";
    let older_list = openssl(dir, &format!("{authority} -gencrl -crldays 1"));
    openssl(dir, &format!("{authority} -revoke oven.pem"));
    let list = openssl(dir, &format!("{authority} -gencrl -crldays 1"));
    fs::write(dir.join("ca.pem"), fs::read_to_string(dir.join("ca.pem")).unwrap() + &list + &older_list)
        .unwrap();
    site.reload();
    assert!(oven.receive().is_empty());
    press.publish("press", b"still here");

    // The new authority has the same name, but another key.
    issue_authority(dir);
    site.reload();
    assert!(press.receive().is_empty());
}

#[test]
fn limited_key_revokes_only_its_own_users_and_refusals_are_audited() {
    let dir = scratch("limited-key");
    let key = dir.join("shop.key").display().to_string();
    let token =
        output(multibeam(&["token", "--key", &key, "shop-back-end", "--manage", "revoke"])).good().stdout;
    let mut command = Command::new(PROGRAM);
    command.stderr(fs::File::create(dir.join("log")).unwrap());
    let config =
        format!("[[auth.limited_key]]\nfile = '{key}'\nsubject_prefix = 'shop-'\nmanage = ['revoke']");
    let node = NodeProcess::start(command, &config);
    let post = |path: &str, token: &str, body: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-so", "/dev/null", "-w", "%{http_code}", "--oauth2-bearer", token.trim(), "-d", body]);
        curl.arg(format!("http://{}{path}", node.admin()));
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    assert_eq!(post("/v1/disconnect", &token, r#"{"sub": "shop-1"}"#), "200");
    assert_eq!(post("/v1/disconnect", &token, r#"{"sub": "game-1"}"#), "403");

    for _ in 0..12 {
        assert_eq!(post("/reload", "forged", "{}"), "401");
    }
    assert_eq!(post("/backup", &token, "{}"), "403");
    let log = fs::read_to_string(dir.join("log")).unwrap();
    for parts in [["audit", "shop-back-end", "action=/backup"], ["audit", "status=401", "action=/reload"]] {
        assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?} in {log}");
    }
}
