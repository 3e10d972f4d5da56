//! The baseline for handshakes: rustls on blocking sockets, one connection after the other, with one ticket each.
//! Like a node, it closes a connection after the client.

use clap::Args;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection};
use std::error::Error;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, Args)]
pub(crate) struct BareTlsArgs {
    certificate: PathBuf,
    key: PathBuf,
}

/// Runs until the process is killed.
pub(crate) fn bare_tls(args: &BareTlsArgs) -> Result<(), Box<dyn Error>> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let (certificate, key) =
        (CertificateDer::from_pem_file(&args.certificate)?, PrivateKeyDer::from_pem_file(&args.key)?);
    let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    (config.ticketer, config.send_tls13_tickets) = (ring::Ticketer::new()?, 1);
    let (config, listener) = (Arc::new(config), TcpListener::bind("127.0.0.1:0")?);
    println!("clients {}", listener.local_addr()?);
    loop {
        let (mut stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        let mut connection = ServerConnection::new(Arc::clone(&config))?;
        while connection.is_handshaking() || connection.wants_write() {
            connection.complete_io(&mut stream)?;
        }
        while connection.read_tls(&mut stream)? > 0 {}
    }
}
