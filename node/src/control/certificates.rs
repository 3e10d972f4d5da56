//! Certificates of a node, for clients and for links: loads them, loads them again when their files change,
//! and tells when they expire.

use crate::config::{NodeConfig, Pem, TlsError};
use crate::peer::link_tls::{LinkTls, LinkTlsError};
use multibeam_token::{CertificateTrust, Policy};
use multibeam_transport::tls::{
    Certificate, ClientAuthorities, Resumption, Tickets, Validity, server_config,
};
use rustls::time_provider::TimeProvider;
use std::sync::Arc;

const SECONDS_PER_DAY: i64 = 86_400;

/// Warnings begin this long before a certificate expires, or in the last quarter of its validity if that is
/// shorter. Tools renew a certificate when a third is left, so a warning means that renewals fail.
const WARNING_SECONDS_MAX: i64 = 30 * SECONDS_PER_DAY;

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Clients,
    Links,
    LinkCa,
}

impl Purpose {
    /// The value of the metric label `certificate`.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Links => "links",
            Self::LinkCa => "link_ca",
        }
    }

    const fn subject(self) -> &'static str {
        match self {
            Self::Clients => "certificate for clients",
            Self::Links => "certificate for links",
            Self::LinkCa => "CA certificate for links",
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Clients => "Clients reject an expired certificate. Replace the files named in [tls]",
            Self::Links => {
                "Nodes cannot connect to each other with an expired certificate. Replace the files named \
                 in [cluster.tls]"
            }
            Self::LinkCa => "Renew the CA, and replace the file named in cluster.tls.ca on all nodes",
        }
    }
}

/// When a certificate in use expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    pub purpose: Purpose,
    /// Negative once the certificate has expired.
    pub left_seconds: i64,
    /// Warnings begin when less time is left.
    pub warning_seconds: i64,
}

impl Expiry {
    /// Whole days that are left, once a warning is due.
    fn days_to_warn_of(&self) -> Option<i64> {
        (self.left_seconds < self.warning_seconds).then(|| self.left_seconds.div_euclid(SECONDS_PER_DAY))
    }

    fn warning(&self) -> Option<String> {
        let when = match self.days_to_warn_of()? {
            ..0 => "has expired".to_owned(),
            0 => "expires within a day".to_owned(),
            days => format!("expires within {} days", days + 1),
        };
        Some(format!(
            "The {} {when}. {}; no restart is needed.",
            self.purpose.subject(),
            self.purpose.remedy()
        ))
    }
}

/// Why a node can't start with the certificates that its settings name.
#[derive(Debug, thiserror::Error)]
pub enum UnusableCertificate {
    #[error(transparent)]
    Clients(#[from] TlsError),
    #[error(transparent)]
    Links(#[from] LinkTlsError),
}

/// What was made of one set of files.
#[derive(Clone, Debug)]
struct Loaded<T> {
    tls: T,
    pem: Pem,
    /// Why newer files were rejected.
    error: Option<String>,
}

impl<T: Clone> Loaded<T> {
    /// Parses `pem`, unless `before` was made of the same bytes. Keeps `before` if the files can't be used.
    /// Rejected files are checked again each time, because a certificate may not have been valid yet.
    fn new<E: ToString>(
        before: Option<&Self>,
        pem: Result<Pem, E>,
        parse: impl FnOnce(&Pem) -> Result<T, E>,
    ) -> Result<Self, E> {
        let loaded = pem.and_then(|pem| {
            let same = before.filter(|before| before.pem == pem);
            Ok(Self { tls: same.map_or_else(|| parse(&pem), |same| Ok(same.tls.clone()))?, pem, error: None })
        });
        match (loaded, before) {
            (Err(error), Some(before)) => Ok(Self { error: Some(error.to_string()), ..before.clone() }),
            (loaded, _) => loaded,
        }
    }

    fn log_change(&self, before: &Self, purpose: Purpose) {
        if self.pem != before.pem {
            tracing::info!("{} loaded", purpose.subject());
        } else if let Some(error) = self.error.as_ref().filter(|_| self.error != before.error) {
            tracing::warn!(
                error,
                "{} not reloaded, the previous one stays in use; fix the files, and the node loads them by \
                 itself",
                purpose.subject()
            );
        }
    }
}

/// One version of the certificates of a node.
#[derive(Clone, Debug)]
pub struct Certificates {
    clients: Option<Loaded<Arc<Certificate>>>,
    links: Option<Loaded<LinkTls>>,
    clock: Arc<dyn TimeProvider>,
}

impl Certificates {
    /// Reads the files that `config` names.
    ///
    /// # Errors
    /// Names the unusable file, the reason and the remedy.
    pub fn load(config: &NodeConfig, clock: Arc<dyn TimeProvider>) -> Result<Self, UnusableCertificate> {
        Self { clients: None, links: None, clock }.read(config)
    }

    /// Reads the files again. If those of a certificate can't be used, it stays and [`Certificates::errors`]
    /// tells why.
    #[must_use]
    pub fn reloaded(&self, config: &NodeConfig) -> Self {
        self.read(config).unwrap_or_else(|error| unreachable!("a reload has added a certificate: {error}"))
    }

    /// Reads the files that `config` names. It fails only for a certificate of which `self` has no earlier
    /// version to keep, which is the case at the start.
    fn read(&self, config: &NodeConfig) -> Result<Self, UnusableCertificate> {
        let clients = config
            .tls
            .as_ref()
            .map(|tls| Loaded::new(self.clients.as_ref(), tls.read(), |pem| tls.parse(pem).map(Arc::new)));
        let links = config.cluster.tls.as_ref().map(|files| {
            let parse = |pem: &Pem| LinkTls::parse(files, pem, &self.clock);
            let pem = config.cluster.tls_text.map_or_else(|| LinkTls::read(files), |text| Ok(text.into()));
            Loaded::new(self.links.as_ref(), pem, parse)
        });
        Ok(Self { clients: clients.transpose()?, links: links.transpose()?, clock: Arc::clone(&self.clock) })
    }

    pub(super) fn log_changes(&self, before: &Self) {
        if let Some(new) = &self.clients
            && let Some(old) = &before.clients
        {
            new.log_change(old, Purpose::Clients);
        }
        if let Some(new) = &self.links
            && let Some(old) = &before.links
        {
            new.log_change(old, Purpose::Links);
        }
    }

    pub(super) fn clients(&self) -> Option<&Arc<Certificate>> {
        self.clients.as_ref().map(|loaded| &loaded.tls)
    }

    #[must_use]
    pub fn links(&self) -> Option<&LinkTls> {
        self.links.as_ref().map(|loaded| &loaded.tls)
    }

    fn client_authorities(&self) -> Option<&Arc<ClientAuthorities>> {
        self.clients()?.client_authorities()
    }

    /// Completes a policy with the authorities and revocation lists for client certificates.
    pub(crate) fn complete(&self, policy: Policy) -> Arc<Policy> {
        let trust = self.client_authorities().map(|authorities| CertificateTrust {
            authorities: Arc::clone(&authorities.trusted),
            revoked_serials: Arc::clone(&authorities.revoked_serials),
        });
        Arc::new(Policy { certificates: trust.unwrap_or_default(), ..policy })
    }

    /// TLS and WebSocket for clients at the start of a node, which has no keys for session tickets yet.
    pub(crate) fn transports(&self, config: &NodeConfig) -> multibeam_transport::Settings {
        let tls = config.tls.as_ref().zip(self.clients()).map(|(tls, certificate)| {
            let tickets = Resumption::Tickets(Arc::new(Tickets::new(tls.ticket_rotation, [])));
            let resumption = if tls.early_data { Resumption::EarlyData } else { tickets };
            server_config(Arc::clone(certificate), resumption, Arc::clone(&self.clock))
        });
        let requires_tls = config.by_listener(|listener| listener.requires_tls);
        let origins = config.origins.clone();
        let trusted_proxies = config.limits.trusted_proxies.clone();
        let is_local = config.public_client_address().is_none();
        let client_authorities = self.client_authorities().cloned();
        multibeam_transport::Settings {
            tls,
            requires_tls,
            client_authorities,
            origins,
            trusted_proxies,
            is_local,
            is_open: config.auth.lets_anybody_read_all(),
        }
    }

    /// When each certificate that is in use expires.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        let expiry = |(purpose, validity): (Purpose, Option<Validity>)| {
            validity.map(|Validity { from, until }| Expiry {
                purpose,
                left_seconds: until - self.clock.current_time().map_or(0, |now| now.as_secs().cast_signed()),
                warning_seconds: ((until - from) / 4).min(WARNING_SECONDS_MAX),
            })
        };
        let validities = [
            (Purpose::Clients, self.clients().map(|certificate| certificate.validity())),
            (Purpose::Links, self.links().and_then(|tls| tls.validity)),
            (Purpose::LinkCa, self.links().and_then(|tls| tls.ca_validity)),
        ];
        validities.into_iter().filter_map(expiry).collect()
    }

    /// Logs each certificate that expires soon or has expired, once per day. Returns their purposes with the
    /// days that are left, which the next call has to get as `logged`.
    pub(super) fn log_expiries(&self, logged: &[(Purpose, i64)]) -> Vec<(Purpose, i64)> {
        let days = |expiry: Expiry| Some((expiry.purpose, expiry.days_to_warn_of()?));
        let due: Vec<_> = self.expiries().into_iter().filter_map(days).collect();
        for (purpose, days_left) in due.iter().filter(|due| !logged.contains(due)) {
            tracing::warn!(days_left, "{} expires soon or has expired; replace its files", purpose.subject());
        }
        due
    }

    /// For each set of files, why its newest version was rejected.
    pub fn errors(&self) -> impl Iterator<Item = (Purpose, Option<&String>)> {
        let clients = self.clients.iter().map(|loaded| (Purpose::Clients, loaded.error.as_ref()));
        clients.chain(self.links.iter().map(|loaded| (Purpose::Links, loaded.error.as_ref())))
    }

    /// Sentences for the status.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let refused = self.errors().filter_map(|(purpose, error)| {
            Some(format!(
                "The {} was not reloaded, and the previous one stays in use: {}.",
                purpose.subject(),
                error?
            ))
        });
        self.expiries().iter().filter_map(Expiry::warning).chain(refused).collect()
    }
}
