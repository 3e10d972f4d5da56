//! Certificate verifier: checks that a certificate is of the cluster's CA, valid now and meant for this use.
//!
//! rustls does so in a full handshake, but not when a session is resumed: a peer could reconnect for ever
//! with an expired certificate. [`Verifier`] checks resumed sessions, and the node's own certificate at the
//! start.

use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{CommonState, Error, HandshakeKind, RootCertStore};
use std::sync::Arc;

pub(super) struct Verifier {
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    clock: Arc<dyn TimeProvider>,
}

impl Verifier {
    pub(super) fn new(
        provider: Arc<CryptoProvider>,
        roots: Arc<RootCertStore>,
        clock: Arc<dyn TimeProvider>,
    ) -> Result<Self, VerifierBuilderError> {
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        Ok(Self { provider, roots, clients, clock })
    }

    /// The verifier that rustls uses in full handshakes.
    pub(super) fn of_clients(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.clients)
    }

    /// Checks the certificate of a TLS server, for any host.
    pub(super) fn server(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        self.server_of(&self.roots, chain)
    }

    pub(super) fn is_issued_by(&self, chain: &[CertificateDer<'_>], ca: &CertificateDer<'static>) -> bool {
        let mut roots = RootCertStore::empty();
        roots.add(ca.clone()).and_then(|()| self.server_of(&roots, chain)).is_ok()
    }

    fn server_of(&self, roots: &RootCertStore, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (own, between) = split(chain)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let own = ParsedCertificate::try_from(own)?;
        verify_server_cert_signed_by_trust_anchor(&own, roots, between, self.now()?, algorithms)
    }

    /// Checks the certificate of a TLS client.
    pub(super) fn client(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (own, between) = split(chain)?;
        self.clients.verify_client_cert(own, between, self.now()?).map(drop)
    }

    /// Checks the server that was dialled as `name`, if its session was resumed.
    pub(super) fn resumed_server(
        &self,
        connection: &CommonState,
        name: &ServerName<'_>,
    ) -> Result<(), Error> {
        if connection.handshake_kind() != Some(HandshakeKind::Resumed) {
            return Ok(());
        }
        let chain = connection.peer_certificates().unwrap_or_default();
        self.server(chain)?;
        verify_server_name(&ParsedCertificate::try_from(split(chain)?.0)?, name)
    }

    /// Checks a client, if its session was resumed.
    pub(super) fn resumed_client(&self, connection: &CommonState) -> Result<(), Error> {
        if connection.handshake_kind() != Some(HandshakeKind::Resumed) {
            return Ok(());
        }
        self.client(connection.peer_certificates().unwrap_or_default())
    }

    fn now(&self) -> Result<UnixTime, Error> {
        self.clock.current_time().ok_or(Error::FailedToGetCurrentTime)
    }
}

/// Splits a chain into the node's certificate and the intermediate ones.
fn split<'a, 'b>(
    chain: &'a [CertificateDer<'b>],
) -> Result<(&'a CertificateDer<'b>, &'a [CertificateDer<'b>]), Error> {
    chain.split_first().ok_or(Error::NoCertificatesPresented)
}
