//! [`Jwks`]: the keys of an identity provider, which the node fetches from a URL as a JSON Web Key Set (RFC
//! 7517).
//!
//! The last valid set is cached in the data directory, and is read from there like any file with keys. So an
//! outage of the provider changes nothing, even across a restart of the node.

use super::keys::without_secrets;
use super::{Network, PemKind, read_pem};
use multibeam_token::{Key, KeyError, digest};
use multibeam_transport::tls::crypto_provider;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use ureq::http::Uri;
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};

/// Time limit for one request, from resolving the name to the end of the response.
const FETCH_MAX: Duration = Duration::from_secs(5);

/// The largest key set. An RSA key with its certificates takes about 3 KB.
const KEYS_MAX: usize = 256;
const SET_BYTES_MAX: u64 = 1 << 20;

/// See the module's documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Jwks {
    pub url: String,
    /// Certificates that are trusted for the URL, in place of the public authorities.
    pub ca: Option<PathBuf>,
    /// Its name depends on the URL, so that the keys of a former provider are never used.
    cache: PathBuf,
}

/// The keys of the identity provider could not be refreshed.
#[derive(Debug, thiserror::Error)]
#[error("can't get the keys from {url} (auth.jwks_url): {cause}")]
pub struct JwksError {
    /// Without the parts that may contain a password.
    pub url: String,
    pub cause: FetchError,
}

/// The step of a refresh that has failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    Request(Box<ureq::Error>),
    #[error(
        "the response is not a JSON Web Key Set; use the jwks_uri of the provider's OpenID configuration"
    )]
    NotAKeySet,
    #[error(transparent)]
    Malformed(#[from] KeyError),
    #[error(
        "the key set contains a shared secret, so anyone who can read it could sign tokens; \
         publish only public keys"
    )]
    SharedSecret,
    #[error("the key set has {count} keys, and the limit is {KEYS_MAX}")]
    TooManyKeys { count: usize },
    #[error("can't write {}: {error}", path.display())]
    Cache { path: PathBuf, error: io::Error },
}

/// Why the certificates that a setting names for an HTTPS URL can't be trusted.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("can't read {} ({setting}): {error}", path.display())]
    Unreadable { path: PathBuf, setting: &'static str, error: io::Error },
    #[error("{} ({setting}) has no certificate in PEM form", path.display())]
    NoCertificate { path: PathBuf, setting: &'static str },
}

impl Jwks {
    pub(super) fn new(url: String, ca: Option<PathBuf>, data_dir: &Path) -> Self {
        let cache = data_dir.join(format!("jwks-{:032x}.json", digest(&[url.as_bytes()])));
        Self { url, ca, cache }
    }

    /// The cached keys. They are fetched if there are none.
    pub(super) fn keys(&self) -> Result<Vec<Key>, JwksError> {
        let cached = fs::read(&self.cache).ok().and_then(|set| parse(&set).ok());
        cached.map_or_else(|| self.refresh(), Ok)
    }

    /// Fetches the keys, and replaces the cached ones. This blocks for up to five seconds.
    ///
    /// # Errors
    /// Names the URL and the reason. The cached keys stay.
    pub fn refresh(&self) -> Result<Vec<Key>, JwksError> {
        let fetched = self.fetch().and_then(|set| {
            let keys = parse(&set)?;
            self.store(&set).map_err(|error| FetchError::Cache { path: self.cache.clone(), error })?;
            Ok(keys)
        });
        fetched.map_err(|cause| JwksError { url: without_secrets(&self.url), cause })
    }

    fn fetch(&self) -> Result<Vec<u8>, FetchError> {
        let ca = self.ca.as_deref().map(|ca| ("auth.jwks_ca", ca));
        let response = http_agent(&self.url, ca, FETCH_MAX)?.get(&self.url).call();
        let set = response
            .and_then(|response| response.into_body().into_with_config().limit(SET_BYTES_MAX).read_to_vec());
        set.map_err(|error| FetchError::Request(Box::new(error)))
    }

    /// Replaces the cached set by a rename, so that a reader never sees a part of it.
    fn store(&self, set: &[u8]) -> io::Result<()> {
        if fs::read(&self.cache).is_ok_and(|cached| cached == set) {
            return Ok(());
        }
        self.cache
            .parent()
            .map(|folder| DirBuilder::new().recursive(true).mode(0o700).create(folder))
            .transpose()?;
        let temporary = self.cache.with_extension("new");
        let mut file = File::create(&temporary)?;
        file.write_all(set)?;
        file.sync_all()?;
        fs::rename(temporary, &self.cache)
    }
}

/// Parses a key set, which may contain only public keys.
fn parse(set: &[u8]) -> Result<Vec<Key>, FetchError> {
    let set = crate::text::decode(set).ok().filter(|set| set.trim_start().starts_with('{'));
    let keys = Key::parse_published(set.ok_or(FetchError::NotAKeySet)?.as_bytes())?;
    if keys.iter().any(Key::is_secret) {
        return Err(FetchError::SharedSecret);
    }
    if keys.len() > KEYS_MAX {
        return Err(FetchError::TooManyKeys { count: keys.len() });
    }
    Ok(keys)
}

/// An HTTP client for a URL. `ca` is a setting and its file, with the certificates to trust in place of the
/// public authorities.
pub(crate) fn http_agent(
    url: &str,
    ca: Option<(&'static str, &Path)>,
    timeout: Duration,
) -> Result<ureq::Agent, CaError> {
    let roots = ca.map_or(Ok(RootCerts::WebPki), |(setting, path)| read_roots(setting, path))?;
    let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(crypto_provider()).root_certs(roots);
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(timeout))
        // A redirect must not lead to a connection without TLS.
        .https_only(url.starts_with("https://"))
        .tls_config(tls.build());
    let exempt = ["NO_PROXY", "no_proxy"].map(|name| std::env::var(name).unwrap_or_default()).join(",");
    let config = if may_use_proxy(url, &exempt) { config } else { config.proxy(None) };
    Ok(config.build().new_agent())
}

/// Whether the proxy of the environment may carry the requests to a URL. Without TLS it could read passwords
/// and forge answers. `exempt` is the value of `NO_PROXY`, of which ureq applies only the names.
fn may_use_proxy(url: &str, exempt: &str) -> bool {
    let address = host_of(url).and_then(|host| host.parse::<IpAddr>().ok());
    let mut networks = exempt.split(',').filter_map(|entry| entry.trim().parse::<Network>().ok());
    url.starts_with("https://")
        && !is_local(url)
        && !address.is_some_and(|address| networks.any(|it| it.contains(address)))
}

fn host_of(url: &str) -> Option<String> {
    Some(url.parse::<Uri>().ok()?.host()?.trim_matches(['[', ']']).to_ascii_lowercase())
}

/// Whether a URL names this machine.
pub(super) fn is_local(url: &str) -> bool {
    host_of(url)
        .is_some_and(|host| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}

fn read_roots(setting: &'static str, path: &Path) -> Result<RootCerts, CaError> {
    let pem = read_pem(path, PemKind::Authorities).map_err(|error| CaError::Unreadable {
        path: path.to_owned(),
        setting,
        error,
    })?;
    let certificates: Vec<_> = parse_pem(&pem)
        .filter_map(
            |item| if let Ok(PemItem::Certificate(certificate)) = item { Some(certificate) } else { None },
        )
        .collect();
    if certificates.is_empty() {
        return Err(CaError::NoCertificate { path: path.to_owned(), setting });
    }
    Ok(RootCerts::new_with_certs(&certificates))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_carries_only_encrypted_requests_to_other_machines() {
        for url in ["http://app.example/", "https://LocalHost/", "https://[::1]:8/", "https://10.1.2.3/"] {
            assert!(!may_use_proxy(url, "a.example, 10.0.0.0/8"), "{url}");
        }
        for url in ["https://app.example/", "https://192.0.2.1/"] {
            assert!(may_use_proxy(url, "a.example, 10.0.0.0/8"), "{url}");
        }
    }

    #[test]
    fn only_a_password_is_hidden_in_a_url() {
        let firebase =
            "https://www.googleapis.com/service_accounts/v1/jwk/securetoken@system.gserviceaccount.com";
        assert_eq!(without_secrets(firebase), firebase);
        assert_eq!(without_secrets("https://ann:a/b@c@example.org/x"), "https://***@example.org/x");
    }
}
