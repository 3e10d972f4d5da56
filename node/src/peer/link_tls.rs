//! Mutual TLS 1.3 for links: accepts any peer with a certificate of the cluster's CA.
//!
//! ```text
//!  ca, certificate, key ─► material ─► LinkTls ─► dial(stream, host) ─┐ a TlsStream whose two ends
//!                                         └─────► accept(stream) ─────┘ showed a certificate of the CA
//! ```
//!
//! The link tasks call it, on any stream and with their own timeouts. It opens no socket and uses the given
//! clock. Early data is off because it could be replayed. New files affect only
//! later handshakes.
//!
//! All cryptography comes from AWS-LC. The provider for ring has no post-quantum key exchange, and Graviola
//! needs instructions that older servers lack. The expiry of the CA's own certificate is not checked, because
//! rustls uses only its name and key.

pub mod authority;
mod error;
mod material;
mod maybe_tls;
mod verifier;

pub use error::{HandshakeFailure, LinkTlsError, LinkTlsFile};
pub use maybe_tls::MaybeTls;

use crate::config::{LinkTlsFiles, Pem};
use material::Material;
use multibeam_cluster::MEMBERS_MAX;
use multibeam_transport::tls::{Validity, crypto_provider};
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::ServerName;
use rustls::server::NoServerSessionStorage;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, CommonState, HandshakeKind, ServerConfig};
use std::fmt;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use verifier::Verifier;

/// ALPN protocol of links: a connection to a port of another service fails.
pub const LINK_ALPN: &[u8] = b"mb-link/1";

/// Peers whose TLS sessions are kept for resumption, the least recently used dropped first: every other
/// member, by name and by address. A dial beyond that does a full handshake. Each peer takes at most 8
/// tickets of about 1 KiB.
const PEERS_RESUMED_MAX: usize = 2 * MEMBERS_MAX;

/// Session tickets sent per handshake. A peer dials up to two connections, control and data, and a ticket
/// works once: with fewer, the second connection needs a full handshake; more would stay unused.
const TICKETS: usize = 2;

/// TLS for links in both directions, made of one version of the files. Clones share the sessions that are
/// kept for resumption. A new version has none, so that no session outlasts the CA that has admitted it.
#[derive(Clone)]
pub struct LinkTls {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
    verifier: Arc<Verifier>,
    /// Validity of the certificate in this node's chain that expires first.
    pub(crate) validity: Option<Validity>,
    /// Validity of the CA that has issued this node's certificate.
    pub(crate) ca_validity: Option<Validity>,
}

impl LinkTls {
    /// Loads three PEM files. `clock` decides about the validity of certificates, here and in handshakes.
    ///
    /// # Errors
    /// Names the unusable file, the reason and the remedy. The node's own certificate gets the same checks as
    /// at its peers.
    pub fn load(files: &LinkTlsFiles, clock: Arc<dyn TimeProvider>) -> Result<Self, LinkTlsError> {
        Self::parse(files, &Self::read(files)?, &clock)
    }

    pub(crate) fn read(files: &LinkTlsFiles) -> Result<Pem, LinkTlsError> {
        Ok(Pem {
            ca: material::read(LinkTlsFile::Ca, &files.ca)?,
            certificate: material::read(LinkTlsFile::Certificate, &files.certificate)?,
            key: material::read(LinkTlsFile::Key, &files.key)?,
        })
    }

    pub(crate) fn parse(
        files: &LinkTlsFiles,
        pem: &Pem,
        clock: &Arc<dyn TimeProvider>,
    ) -> Result<Self, LinkTlsError> {
        Self::from_pem(&pem.ca, &pem.certificate, &pem.key, Arc::clone(clock))
            .map_err(|error| error.in_file_of(files))
    }

    /// As [`LinkTls::load`], with the contents of the files.
    ///
    /// # Errors
    /// As [`LinkTls::load`], without a file name.
    pub fn from_pem(
        ca: &[u8],
        certificate: &[u8],
        key: &[u8],
        clock: Arc<dyn TimeProvider>,
    ) -> Result<Self, LinkTlsError> {
        let provider = crypto_provider();
        let material = Material::from_pem(ca, certificate, key)?;
        let verifier = Verifier::new(Arc::clone(&provider), Arc::clone(&material.roots), Arc::clone(&clock));
        let verifier = Arc::new(verifier.map_err(LinkTlsError::local)?);
        material.check(&verifier)?;
        let connector = Arc::new(client_config(&provider, &material, &clock)?).into();
        let acceptor = Arc::new(server_config(&provider, &material, &clock, &verifier)?).into();
        let (validity, ca_validity) = material.validities(&verifier);
        Ok(Self { connector, acceptor, verifier, validity, ca_validity })
    }

    /// Performs the client side of a handshake. `host` is the host part of the dialled HOST:PORT, a name or
    /// an IP address; the peer's certificate must contain it.
    ///
    /// The peer checks this node's certificate after this returns. If the peer rejects it, the first read
    /// fails, and [`LinkTlsError::of_stream`] explains the error.
    ///
    /// # Errors
    /// The reason and the remedy. The stream is dropped.
    pub async fn dial<S>(&self, stream: S, host: &str) -> Result<TlsStream<S>, LinkTlsError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = server_name(host).ok_or_else(|| LinkTlsError::Host(host.to_owned()))?;
        let refused = |failure| LinkTlsError::Handshake { peer: format!("the node at {host}"), failure };
        let dialled = self.connector.connect(name.clone(), stream).await;
        let stream = dialled.map_err(|error| refused(HandshakeFailure::of(error)))?;
        let connection = stream.get_ref().1;
        // rustls checks no certificate when a session is resumed, so one that has expired would still pass.
        let verified = self.verifier.resumed_server(connection, &name);
        verified.map_err(|error| refused(HandshakeFailure::of_tls(&error)))?;
        check_alpn(connection).map_err(refused)?;
        Ok(stream.into())
    }

    /// Performs the server side of a handshake. Any host name in the client's certificate is accepted.
    ///
    /// Returns after the stream has taken about 2 KiB of tickets: a client has to read after its handshake.
    /// The stream must buffer at least 6 bytes in each direction; with less, both ends wait to send.
    ///
    /// # Errors
    /// As [`LinkTls::dial`].
    pub async fn accept<S>(&self, stream: S) -> Result<TlsStream<S>, LinkTlsError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let refused = |failure| LinkTlsError::Handshake { peer: "the connecting node".to_owned(), failure };
        let accepted = self.acceptor.accept(stream).await;
        let stream = accepted.map_err(|error| refused(HandshakeFailure::of(error)))?;
        let connection = stream.get_ref().1;
        // rustls checks no certificate when a session is resumed, so one that has expired would still pass.
        let verified = self.verifier.resumed_client(connection);
        verified.map_err(|error| refused(HandshakeFailure::of_tls(&error)))?;
        check_alpn(connection).map_err(refused)?;
        Ok(stream.into())
    }
}

/// Whether the handshake resumed an earlier session.
pub fn is_resumed<S>(stream: &TlsStream<S>) -> bool {
    stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed)
}

impl fmt::Debug for LinkTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Leaves out the key, and the sessions, which are as secret.
        f.debug_struct("LinkTls").finish_non_exhaustive()
    }
}

/// Parses the host part of HOST:PORT; an IPv6 address may have brackets.
pub fn server_name(host: &str) -> Option<ServerName<'static>> {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    ServerName::try_from(bare.to_owned()).ok()
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    material: &Material,
    clock: &Arc<dyn TimeProvider>,
) -> Result<ClientConfig, LinkTlsError> {
    let mut config = ClientConfig::builder_with_details(Arc::clone(provider), Arc::clone(clock))
        .with_protocol_versions(&[&TLS13])
        .map_err(LinkTlsError::local)?
        .with_root_certificates(Arc::clone(&material.roots))
        .with_client_auth_cert(material.chain.clone(), material.key.clone_key())
        .map_err(material::key_refused)?;
    config.alpn_protocols = vec![LINK_ALPN.to_vec()];
    config.resumption = Resumption::in_memory_sessions(PEERS_RESUMED_MAX);
    config.enable_early_data = false;
    Ok(config)
}

fn server_config(
    provider: &Arc<CryptoProvider>,
    material: &Material,
    clock: &Arc<dyn TimeProvider>,
    verifier: &Verifier,
) -> Result<ServerConfig, LinkTlsError> {
    let mut config = ServerConfig::builder_with_details(Arc::clone(provider), Arc::clone(clock))
        .with_protocol_versions(&[&TLS13])
        .map_err(LinkTlsError::local)?
        .with_client_cert_verifier(verifier.of_clients())
        .with_single_cert(material.chain.clone(), material.key.clone_key())
        .map_err(material::key_refused)?;
    config.alpn_protocols = vec![LINK_ALPN.to_vec()];
    // The session state is in the ticket, encrypted with a key of this process; the server stores nothing.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.ticketer = aws_lc_rs::Ticketer::new().map_err(LinkTlsError::local)?;
    config.send_tls13_tickets = TICKETS;
    config.max_early_data_size = 0;
    Ok(config)
}

/// rustls accepts a peer that offers no ALPN protocol at all.
fn check_alpn(connection: &CommonState) -> Result<(), HandshakeFailure> {
    if connection.alpn_protocol() == Some(LINK_ALPN) { Ok(()) } else { Err(HandshakeFailure::NoLinks) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_a_name_or_an_ip_address() {
        for (host, good) in [
            ("node-1", true),
            ("node-1.example.org", true),
            ("10.0.0.1", true),
            ("::1", true),
            ("[::1]", true),
            ("", false),
            ("node 1", false),
            ("node-1:7410", false),
            ("[node-1", false),
            ("a/b", false),
            ("..", false),
        ] {
            assert_eq!(server_name(host).is_some(), good, "{host:?}");
        }
        assert_eq!(server_name("[::1]"), server_name("::1"));
    }
}
