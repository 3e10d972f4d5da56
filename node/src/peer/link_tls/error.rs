//! TLS errors of links. Each text says what happened, with which file or peer, and what to do.

use crate::config::LinkTlsFiles;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, PeerIncompatible};
use std::fmt;
use std::io;
use std::path::PathBuf;
use time::OffsetDateTime;

/// One of the files of [`LinkTlsFiles`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkTlsFile {
    Ca,
    Certificate,
    Key,
}

impl LinkTlsFile {
    /// Its key in the section `[cluster.tls]`.
    #[must_use]
    pub const fn setting(self) -> &'static str {
        match self {
            Self::Ca => "ca",
            Self::Certificate => "certificate",
            Self::Key => "key",
        }
    }
}

impl fmt::Display for LinkTlsFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ca => "the cluster's CA",
            Self::Certificate => "this node's certificate",
            Self::Key => "this node's key",
        })
    }
}

/// Why TLS for links can't be configured, or a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum LinkTlsError {
    #[error(
        "can't read {file} from {}: {error}; check the setting {} in [cluster.tls]",
        path.display(), file.setting()
    )]
    Unreadable { file: LinkTlsFile, path: PathBuf, error: io::Error },
    /// The content is not what it should be, or peers would reject it.
    #[error("{file}{} {why}", in_file(path))]
    Unusable {
        file: LinkTlsFile,
        /// `None` if the content did not come from a file.
        path: Option<PathBuf>,
        /// The reason and the remedy.
        why: String,
    },
    /// The dialled host is neither a name nor an IP address.
    #[error("invalid host {0:?}: expected a name or an IP address, followed by the port")]
    Host(String),
    #[error("no link with {peer}: it {failure}")]
    Handshake {
        /// The peer, as far as this end knows it.
        peer: String,
        failure: HandshakeFailure,
    },
    /// TLS does not work in this process, for example without a clock or random numbers.
    #[error("TLS does not work on this node: {0}")]
    Local(Error),
}

impl LinkTlsError {
    /// The TLS error within an I/O error of a stream of [`LinkTls`](super::LinkTls); `None` if it is another
    /// error, such as a broken connection. `peer` describes the other end, as in "the node at node-b".
    ///
    /// This is how a dialling node learns that the peer rejected its certificate: by the first read.
    #[must_use]
    pub fn of_stream(peer: &str, error: &io::Error) -> Option<Self> {
        let failure = HandshakeFailure::of_tls(tls_error(error)?);
        Some(Self::Handshake { peer: peer.to_owned(), failure })
    }

    /// Whether another attempt would fail the same way until an operator intervenes.
    #[must_use]
    pub const fn is_lasting(&self) -> bool {
        match self {
            Self::Handshake { failure, .. } => {
                !matches!(failure, HandshakeFailure::Closed | HandshakeFailure::Broken(_))
            }
            Self::Unreadable { .. } | Self::Unusable { .. } | Self::Host(_) | Self::Local(_) => true,
        }
    }

    pub(super) fn local(error: impl fmt::Display) -> Self {
        Self::Local(Error::General(error.to_string()))
    }

    /// Adds the path of the unusable file.
    pub(super) fn in_file_of(mut self, files: &LinkTlsFiles) -> Self {
        if let Self::Unusable { file, path, .. } = &mut self {
            let file = match file {
                LinkTlsFile::Ca => &files.ca,
                LinkTlsFile::Certificate => &files.certificate,
                LinkTlsFile::Key => &files.key,
            };
            *path = Some(file.clone());
        }
        self
    }
}

fn in_file(path: &Option<PathBuf>) -> String {
    path.as_ref().map_or_else(String::new, |path| format!(", {},", path.display()))
}

/// Why a handshake failed. Each text follows "it", the peer.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeFailure {
    /// The peer's certificate is of another CA.
    #[error(
        "has a certificate that was not issued by this cluster's CA; issue the certificates of both nodes \
         from one CA, and set [cluster.tls] ca to that CA on both"
    )]
    OtherCa,
    #[error("has a certificate that {0}; issue a new one, or correct the clocks")]
    Expired(Dates),
    #[error("has a certificate that {0}; correct the clocks")]
    NotYetValid(Dates),
    /// The peer's certificate is for other hosts.
    #[error(
        "has a certificate for {names}, but not for the host that this node connected to; use one of those \
         hosts as its address, or issue a certificate that includes this host"
    )]
    WrongName {
        /// The hosts of the certificate.
        names: String,
    },
    /// The peer's certificate is unusable for another reason.
    #[error("has an unusable certificate ({0}); issue a new one")]
    BadCertificate(CertificateError),
    #[error("sent no certificate; set [cluster.tls] certificate and key on that node")]
    NoCertificate,
    /// The peer trusts another CA than that of this node's certificate.
    #[error(
        "says that this node's certificate was not issued by its CA; issue the certificates of both nodes \
         from one CA, and set [cluster.tls] ca to that CA on both"
    )]
    RefusedOtherCa,
    /// For the peer, this node's certificate is expired or not valid yet.
    #[error(
        "says that this node's certificate has expired or is not valid yet; issue a new one, or correct \
         the clocks"
    )]
    RefusedDates,
    /// The peer rejected this node's certificate for another reason.
    #[error("rejects this node's certificate ({0:?}); see the log of that node")]
    RefusedCertificate(AlertDescription),
    #[error("does not support TLS 1.3; is this a cluster port?")]
    NoTls13,
    /// The peer speaks TLS, but not the protocol of links.
    #[error("speaks TLS, but not the link protocol; is this a cluster port?")]
    NoLinks,
    #[error("does not speak TLS; is this a cluster port, and does that node have a section [cluster.tls]?")]
    NotTls,
    #[error(
        "closed the connection during the handshake; see the log of that node, and check that this is a \
         cluster port"
    )]
    Closed,
    #[error("violated the TLS protocol ({0}); is this a cluster port?")]
    Other(Error),
    #[error("lost the connection: {0}")]
    Broken(io::Error),
}

impl HandshakeFailure {
    pub(super) fn of(error: io::Error) -> Self {
        if let Some(tls) = tls_error(&error) {
            return Self::of_tls(tls);
        }
        let closed = matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::BrokenPipe
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::ConnectionAborted
        );
        if closed { Self::Closed } else { Self::Broken(error) }
    }

    pub(super) fn of_tls(error: &Error) -> Self {
        if let Error::InvalidCertificate(fault) = error {
            return Self::of_certificate(fault);
        }
        if let Error::AlertReceived(alert) = error {
            return Self::of_alert(*alert, error);
        }
        if let Error::PeerIncompatible(lack) = error {
            let version = matches!(
                lack,
                PeerIncompatible::SupportedVersionsExtensionRequired
                    | PeerIncompatible::SignatureAlgorithmsExtensionRequired
                    | PeerIncompatible::Tls12NotOffered
                    | PeerIncompatible::Tls12NotOfferedOrEnabled
                    | PeerIncompatible::ServerDoesNotSupportTls12Or13
                    | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig
            );
            return if version { Self::NoTls13 } else { Self::Other(error.clone()) };
        }
        if matches!(error, Error::NoCertificatesPresented) {
            Self::NoCertificate
        } else if matches!(error, Error::NoApplicationProtocol) {
            Self::NoLinks
        } else if matches!(error, Error::InvalidMessage(_) | Error::PeerSentOversizedRecord) {
            Self::NotTls
        } else {
            Self::Other(error.clone())
        }
    }

    fn of_certificate(fault: &CertificateError) -> Self {
        if let CertificateError::ExpiredContext { time, not_after } = fault {
            return Self::Expired(Dates { word: "expired on", then: *not_after, now: *time });
        }
        if let CertificateError::NotValidYetContext { time, not_before } = fault {
            return Self::NotYetValid(Dates { word: "is not valid before", then: *not_before, now: *time });
        }
        if let CertificateError::NotValidForNameContext { presented, .. } = fault {
            return Self::WrongName { names: format_names(presented) };
        }
        // Two CAs may have the same name; then the signature does not match.
        if matches!(fault, CertificateError::UnknownIssuer | CertificateError::BadSignature) {
            return Self::OtherCa;
        }
        Self::BadCertificate(fault.clone())
    }

    fn of_alert(alert: AlertDescription, error: &Error) -> Self {
        type Alert = AlertDescription;
        let certificate = [
            Alert::BadCertificate,
            Alert::UnsupportedCertificate,
            Alert::CertificateRevoked,
            Alert::CertificateUnknown,
            Alert::CertificateRequired,
            Alert::AccessDenied,
        ];
        if certificate.contains(&alert) {
            Self::RefusedCertificate(alert)
        } else if [Alert::UnknownCA, Alert::DecryptError].contains(&alert) {
            Self::RefusedOtherCa
        } else if alert == Alert::CertificateExpired {
            Self::RefusedDates
        } else if alert == Alert::ProtocolVersion {
            Self::NoTls13
        } else if alert == Alert::NoApplicationProtocol {
            Self::NoLinks
        } else {
            Self::Other(error.clone())
        }
    }
}

/// Host names of a certificate that an error lists. A peer may send any number.
const NAMES_SHOWN_MAX: usize = 8;

fn format_names(presented: &[String]) -> String {
    let shown: Vec<&str> = presented.iter().take(NAMES_SHOWN_MAX).map(|name| host_of(name)).collect();
    match presented.len().checked_sub(NAMES_SHOWN_MAX) {
        _ if shown.is_empty() => "no name at all".to_owned(),
        None | Some(0) => shown.join(", "),
        Some(more) => format!("{} and {more} more", shown.join(", ")),
    }
}

/// The bare host: rustls formats hosts as `DnsName("node-b")` and `IpAddress(10.0.0.1)`.
fn host_of(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')')).unwrap_or(name);
    inner.trim_matches('"')
}

/// A limit of a certificate's validity, and the time of this node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dates {
    word: &'static str,
    then: UnixTime,
    now: UnixTime,
}

impl fmt::Display for Dates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} (this node's clock says {})",
            self.word,
            format_time(self.then),
            format_time(self.now)
        )
    }
}

/// Formats to the second: clocks may differ by less than a day.
fn format_time(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).ok();
    let moment = seconds.and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    moment.map_or_else(
        || format!("Unix time {}", time.as_secs()),
        |moment| {
            let (hour, minute, second) = moment.to_hms();
            format!("{} {hour:02}:{minute:02}:{second:02} UTC", moment.date())
        },
    )
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_names_are_formatted_and_limited() {
        assert_eq!(format_names(&[]), "no name at all");
        let some = ["DnsName(\"node-b\")", "IpAddress(10.0.0.1)", "other"].map(str::to_owned);
        assert_eq!(format_names(&some), "node-b, 10.0.0.1, other");
        assert_eq!(format_names(&vec!["a".to_owned(); 8]), "a, a, a, a, a, a, a, a");
        assert_eq!(format_names(&vec!["a".to_owned(); 10]), "a, a, a, a, a, a, a, a and 2 more");
    }

    #[test]
    fn any_time_can_be_formatted() {
        let text = |seconds| format_time(UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds)));
        assert_eq!(text(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(text(1_700_000_000), "2023-11-14 22:13:20 UTC");
        assert_eq!(text(u64::MAX), "Unix time 18446744073709551615");
    }
}
