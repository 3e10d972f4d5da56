//! The path that a web application deploys: a back end publishes over HTTP with a token, and browsers
//! subscribe over WebSocket with TLS.
//!
//! The peer for this path is nginx with nchan. It keeps 1,000 messages for each topic too, but does not check
//! the token.

use crate::protocol::ServerKind;
use anyhow::{Context as _, Result};
use multibeam::load::{Tunnel, Web};
use multibeam_token::{Claims, Manage, SigningKey};
use multibeam_transport::client;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, Serialize};
use std::fs::OpenOptions;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, LazyLock};

const SECRET: &str = "the-key-of-the-benchmark-is-no-secret";

/// A certificate for the name `node` and its key. That is one for ECDSA, because OpenSSL can't read the
/// Ed25519 keys that ring writes.
static PEM: LazyLock<[String; 2]> = LazyLock::new(|| {
    let created = rcgen::generate_simple_self_signed(["node".to_owned()]).expect("ring supports ECDSA");
    [created.cert.pem(), created.signing_key.serialize_pem()]
});

/// Where Debian installs the module.
const NCHAN_MODULE: &str = "/usr/lib/nginx/modules/ngx_nchan_module.so";

/// What the clients need, in the process of their generator.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Credentials {
    token: String,
    /// The certificate of the servers, as PEM.
    certificate: String,
}

impl Credentials {
    pub(crate) fn new() -> Result<Self> {
        let now_s = rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec.cast_unsigned();
        let claims = Claims {
            sub: "bench".to_owned(),
            iat: Some(now_s),
            exp: now_s + 3600,
            publish: vec![">".to_owned()],
            subscribe: vec![">".to_owned()],
            manage: vec![Manage::Backend],
            ..Claims::default()
        };
        let key = SigningKey::parse(SECRET.as_bytes())?;
        Ok(Self { token: key.sign(None, &claims), certificate: PEM[0].clone() })
    }
}

/// Writes the certificate, its key, and the key for tokens.
fn write_keys(folder: &Path) -> Result<()> {
    for (name, text) in [("certificate.pem", &*PEM[0]), ("key.pem", &*PEM[1]), ("secret.key", SECRET)] {
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(folder.join(name));
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .with_context(|| format!("can't write {name}"))?;
    }
    Ok(())
}

/// The sections of a node's configuration for this path. The files that they name are written to `folder`.
pub(crate) fn node_settings(folder: &Path) -> Result<String> {
    write_keys(folder)?;
    let folder = folder.display();
    Ok(format!(
        "[auth]\nkeys = ['{folder}/secret.key']\nanonymous = 'manage monitor'\n\
         [tls]\ncertificate = '{folder}/certificate.pem'\nkey = '{folder}/key.pem'\nrequired = false\n"
    ))
}

/// The configuration of nginx, which runs as one process. The files that it names are written to `folder`.
pub(crate) fn nginx_settings(
    folder: &Path,
    subscribers: SocketAddr,
    publishers: SocketAddr,
) -> Result<String> {
    write_keys(folder)?;
    Ok(format!(
        "load_module {NCHAN_MODULE};
         daemon off; master_process off; pid nginx.pid; error_log nginx.log;
         events {{ worker_connections 19000; }}
         http {{
           access_log off; keepalive_requests 1000000000; keepalive_timeout 1h;
           nchan_shared_memory_size 2048M; nchan_message_buffer_length 1000;
           server {{
             listen {publishers};
             location ~ ^/v1/publish/(.+)$ {{ nchan_publisher http; nchan_channel_id $1; }}
           }}
           server {{
             listen {subscribers} ssl backlog=4096;
             ssl_protocols TLSv1.3; ssl_certificate certificate.pem; ssl_certificate_key key.pem;
             location ~ ^/(.+)$ {{
               nchan_subscriber websocket; nchan_subscriber_first_message newest; nchan_channel_id $1;
             }}
           }}
         }}"
    ))
}

/// The path for the clients of one server.
pub(crate) fn path(credentials: Credentials, server: ServerKind) -> Result<Web> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::from_pem_slice(credentials.certificate.as_bytes()));
    let builder = ClientConfig::builder_with_provider(multibeam_transport::tls::crypto_provider());
    let builder = builder.with_safe_default_protocol_versions()?;
    let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
    // The dialect of a peer has its own WebSocket, whose request names the topic.
    let has_websocket = server == ServerKind::Node;
    let open_tunnel = move || -> Box<dyn Tunnel> {
        Box::new(Browser(client::Client::new(Some(Arc::clone(&config)), has_websocket)))
    };
    Ok(Web { token: credentials.token, open_tunnel: Box::new(open_tunnel) })
}

struct Browser(client::Client);

impl Tunnel for Browser {
    fn send(&mut self, bytes: &[u8]) {
        // This mask leaves the message in one piece.
        self.0.send(bytes, 0x1234_5678);
    }

    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
        Ok(self.0.receive(bytes, out)?)
    }

    fn unsent(&mut self) -> &mut Vec<u8> {
        &mut self.0.output
    }
}
