//! Certificates of a node, for clients and for links: loads them again when their files change, and warns before they expire.
//!
//! ```text
//!  files ─► Certificates::watch, reload (admin thread) ─► ClientTls, LinkTls ─► new handshakes
//!                         └─► log, metrics, warnings of the status
//! ```
//!
//! Tools such as cert-manager replace the files one after the other and send no signal. So the files are read periodically, and
//! a set that can't be used leaves the last one in force.

use crate::config::Pem;
use crate::control::client_tls::ClientTls;
use crate::peer::link_tls::LinkTls;
use multibeam_transport::tls::Validity;
use rustls::time_provider::TimeProvider;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Interval at which the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

const SECONDS_PER_DAY: i64 = 86_400;

/// Warnings begin so long before the end of a certificate, or in the last quarter of its validity if that is shorter. Tools
/// renew a certificate when a third is left, so a warning means that renewals fail.
const WARNING_SECONDS_MAX: i64 = 30 * SECONDS_PER_DAY;

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Clients,
    Links,
    LinkCa,
}

impl Purpose {
    /// For metrics.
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
            Self::Clients => "Clients reject an expired one. Replace the files of [tls]",
            Self::Links => "No link can be opened with an expired one. Replace the files of [cluster.tls]",
            Self::LinkCa => "Renew the CA, and replace the file ca of [cluster.tls] on all nodes",
        }
    }
}

/// Puts checked files in force.
pub(crate) type Install<'a> = Box<dyn FnOnce() + 'a>;

/// TLS settings whose files can be replaced.
pub(crate) trait Renewable: fmt::Debug + Send + Sync {
    fn purpose(&self) -> Purpose;

    /// May wait for a disk.
    fn read(&self) -> Result<Pem, String>;

    /// Checks what [`Renewable::read`] has returned, and changes nothing.
    fn check(&self, pem: &Pem) -> Result<Install<'_>, String>;

    /// Of the certificates in force.
    fn validities(&self) -> Vec<(Purpose, Validity)>;
}

/// The end of a certificate in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    pub purpose: Purpose,
    /// Negative after the end.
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

#[derive(Debug)]
struct Watched {
    tls: Box<dyn Renewable>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` before the first look at the files.
    in_force: Option<Pem>,
    /// Why the present files are not in force.
    error: Option<String>,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Leaves out the key.
        f.debug_struct("State").field("error", &self.error).finish_non_exhaustive()
    }
}

impl Watched {
    /// Never held while a file is read, since the runtime thread takes it too.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads and checks the files. Those that were refused are checked each time: a certificate may not have been valid yet.
    fn prepare(&self) -> Result<Install<'_>, String> {
        let prepared = self.tls.read().and_then(|pem| {
            let is_in_force = self.state().in_force.as_ref() == Some(&pem);
            Ok(if is_in_force { None } else { Some((self.tls.check(&pem)?, pem)) })
        });
        let (subject, error) = (self.tls.purpose().subject(), prepared.as_ref().err());
        let before = std::mem::replace(&mut self.state().error, error.cloned());
        if let Some(error) = error.filter(|error| before.as_ref() != Some(error)) {
            tracing::warn!(error, "{subject} not reloaded, the last one stays");
        }
        let prepared = prepared?;
        Ok(Box::new(move || {
            if let Some((install, pem)) = prepared {
                install();
                self.state().in_force = Some(pem);
                tracing::info!("{subject} loaded");
            }
        }))
    }
}

/// See the module's documentation. Clones share their state.
#[derive(Clone, Debug)]
pub struct Certificates {
    watched: Arc<[Watched]>,
    clock: Arc<dyn TimeProvider>,
}

impl Certificates {
    #[must_use]
    pub fn new(clients: Option<ClientTls>, links: Option<LinkTls>, clock: Arc<dyn TimeProvider>) -> Self {
        let clients = clients.map(|tls| Box::new(tls) as Box<dyn Renewable>);
        let links = links.map(|tls| Box::new(tls) as Box<dyn Renewable>);
        let watched = clients.into_iter().chain(links).map(|tls| Watched { tls, state: Mutex::default() });
        Self { watched: watched.collect(), clock }
    }

    /// Reads all files again at once.
    ///
    /// # Errors
    /// Names the unusable file, the reason and the remedy. No certificate has changed.
    pub fn reload(&self) -> Result<(), String> {
        let prepared: Result<Vec<_>, _> = self.watched.iter().map(Watched::prepare).collect();
        prepared?.into_iter().for_each(|install| install());
        Ok(())
    }

    /// Runs as long as the node, on a thread that may wait for a disk.
    pub(crate) async fn watch(self) {
        let mut warned = Vec::new();
        while !self.watched.is_empty() {
            self.watched.iter().filter_map(|watched| watched.prepare().ok()).for_each(|install| install());
            let days = |expiry: Expiry| Some((expiry.purpose, expiry.days_to_warn_of()?));
            let due: Vec<_> = self.expiries().into_iter().filter_map(days).collect();
            for (purpose, days_left) in due.iter().filter(|due| !warned.contains(*due)) {
                tracing::warn!(
                    days_left,
                    "{} expires soon or has expired; replace its files",
                    purpose.subject()
                );
            }
            warned = due;
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }

    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        let expiry = |(purpose, Validity { from, until })| Expiry {
            purpose,
            left_seconds: until - self.clock.current_time().map_or(0, |now| now.as_secs().cast_signed()),
            warning_seconds: ((until - from) / 4).min(WARNING_SECONDS_MAX),
        };
        self.watched.iter().flat_map(|watched| watched.tls.validities()).map(expiry).collect()
    }

    /// For each set of files, why it is not in force.
    pub fn errors(&self) -> impl Iterator<Item = (Purpose, Option<String>)> {
        self.watched.iter().map(|watched| (watched.tls.purpose(), watched.state().error.clone()))
    }

    /// Sentences for the status.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let refused = self.errors().filter_map(|(purpose, error)| {
            Some(format!("The {} was not reloaded, and the last one stays: {}.", purpose.subject(), error?))
        });
        self.expiries().iter().filter_map(Expiry::warning).chain(refused).collect()
    }
}
