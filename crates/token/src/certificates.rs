//! What a node keeps of client certificates, so that a new revocation list also applies to connected clients.
//!
//! TLS verifies the signatures during the handshake. Afterwards, authorities and certificates are only
//! fingerprints.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The verified chain of a client's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CertificateChain {
    /// The trusted authorities that the chain names as issuers. Usually there is one.
    pub authorities: Vec<u64>,
    /// The issuer and serial number of each certificate in the chain.
    pub serials: Vec<u64>,
    /// When the client's certificate expires, in seconds since 1970.
    pub expires_s: u64,
}

impl CertificateChain {
    pub(crate) const fn bytes(&self) -> usize {
        size_of::<u64>() * (self.authorities.len() + self.serials.len())
    }
}

/// The authorities and revocation lists of a node, with the same fingerprints as in a [`CertificateChain`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CertificateTrust {
    pub authorities: Arc<BTreeSet<u64>>,
    pub revoked_serials: Arc<BTreeSet<u64>>,
}

impl CertificateTrust {
    /// A client can add any certificate to its chain, so all authorities that the chain names have to be
    /// trusted.
    pub(crate) fn accepts(&self, chain: &CertificateChain) -> bool {
        chain.authorities.iter().all(|authority| self.authorities.contains(authority))
            && !chain.serials.iter().any(|serial| self.revoked_serials.contains(serial))
    }
}
