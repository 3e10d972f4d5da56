//! Warnings about valid settings that expose credentials or give away rights.

use super::auth::read_keys;
use super::listeners::ListenerRules;
use super::{CertificateSource, NodeConfig};
use multibeam_token::{AuthMethod, Key, Manage};
use multibeam_wire::mqtt::names::NATIVE_SPELLING;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const OTHERS_READ: u32 = 0o004;
const OTHERS_WRITE: u32 = 0o002;

impl NodeConfig {
    /// One sentence for each unsafe setting, with its remedy. This blocks on the file system, and skips
    /// unusable files.
    #[must_use]
    pub fn unsafe_settings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for listener in self.listener_rules().filter(|listener| !listener.address.ip().is_loopback()) {
            self.check_public_listener(listener, &mut warnings);
        }
        self.check_http_addresses(&mut warnings);
        self.check_urls(&mut warnings);
        self.check_rights(&mut warnings);
        self.check_files(&mut warnings);
        let patterns = self.shard.classes.configured().iter().map(|class| class.pattern.as_str());
        for pattern in patterns.filter(|pattern| pattern.contains('/')) {
            warnings
                .push(format!("the class {pattern:?} matches no topic of an MQTT client; {NATIVE_SPELLING}"));
        }
        warnings
    }

    /// Warns if a listener that other machines can reach lets anybody publish, or takes credentials without
    /// TLS.
    fn check_public_listener(&self, listener: ListenerRules, warnings: &mut Vec<String>) {
        let ListenerRules { address, requires_tls, required } = listener;
        let auth = &self.auth;
        let is_open = self.lets_anybody_publish();
        let takes_claims = auth.backend.is_some() || (auth.has_keys() && !required.has(AuthMethod::Password));
        if is_open && required.is_empty() {
            warnings.push(format!(
                "anybody who can reach {address} may publish to all topics; require tokens with auth.keys, \
                 or restrict auth.anonymous"
            ));
        } else if is_open && (takes_claims || auth.user_files.access_list.is_none()) {
            warnings.push(format!(
                "clients that log in at {address} also get the rights in auth.anonymous, and so may publish \
                 to all topics; restrict that setting"
            ));
        }

        // A trusted proxy is expected to end TLS, and a certificate can't be presented without it.
        let is_encrypted =
            requires_tls || required.has(AuthMethod::Certificate) || !self.limits.trusted_proxies.is_empty();
        if !is_encrypted && (auth.has_keys() || auth.takes_passwords()) {
            let secrets = if auth.takes_passwords() { "passwords" } else { "tokens" };
            warnings.push(format!(
                "{secrets} may cross the network to {address} unencrypted; set tls.certificate and tls.key, \
                 and require TLS on that listener"
            ));
        }
    }

    fn lets_anybody_publish(&self) -> bool {
        self.auth.policy.anonymous.as_ref().is_some_and(|rights| rights.publish.allow(">"))
    }

    fn check_http_addresses(&self, warnings: &mut Vec<String>) {
        let is_encrypted =
            self.tls.as_ref().is_some_and(|tls| tls.is_required) || !self.admin_proxies.is_empty();
        for (key, address) in [("admin", Some(self.admin)), ("api", self.api)] {
            let Some(address) = address.filter(|address| !address.ip().is_loopback()) else { continue };
            if self.lets_anybody_publish() {
                warnings.push(format!(
                    "anybody who can reach {address} ({key}) may publish to all topics over HTTP; \
                     restrict auth.anonymous"
                ));
            }
            if !is_encrypted {
                warnings.push(format!(
                    "the tokens of operators and back ends may cross the network to {address} ({key}) \
                     unencrypted; set tls.certificate and tls.key, and do not turn off tls.required"
                ));
            }
        }
    }

    fn check_urls(&self, warnings: &mut Vec<String>) {
        let auth = &self.auth;
        if auth.backend.as_ref().is_some_and(|backend| is_exposed(&backend.url)) {
            warnings.push(
                "anybody on the network path to auth.url can read passwords and cookies, and forge the \
                 answers; use https://"
                    .to_owned(),
            );
        }
        if auth.jwks.as_ref().is_some_and(|jwks| is_exposed(&jwks.url)) {
            warnings.push(
                "anybody on the network path to auth.jwks_url can replace its keys and then sign \
                 tokens; use https://"
                    .to_owned(),
            );
        }
        if auth.jwks.is_some() && (auth.policy.issuers.is_empty() || auth.policy.audiences.is_empty()) {
            warnings.push(
                "tokens that the identity provider has issued for other applications may be accepted; set \
                 auth.issuer and auth.audience"
                    .to_owned(),
            );
        }
    }

    fn check_rights(&self, warnings: &mut Vec<String>) {
        let users = self.auth.user_files.read().ok().flatten();
        if let Some(line) = users.and_then(|users| users.access_list()?.misplaced_pattern()) {
            warnings.push(format!(
                "the pattern in line {line} of auth.acl_file applies to all users, and not only to the one \
                 above it; write 'topic' instead, or move the line to the top of the file"
            ));
        }
        for key in self.auth.limited_keys.iter().filter(|key| key.topic_prefixes.is_some()) {
            let file = key.file.display();
            if key.subject_prefix.as_deref() == Some("") {
                warnings.push(format!(
                    "the key {file} can sign for any user, and so take over the sessions of other \
                     applications; set its subject_prefix"
                ));
            }
            if key.manage.contains(&Manage::Monitor) {
                warnings.push(format!(
                    "the right monitor lets the key {file} see the topics and clients of all \
                     applications; remove it"
                ));
            }
        }
    }

    /// Warns of files with keys or rights that every user of this machine may change, or may read although
    /// they are secret. The second argument of `check` says whether a file is secret.
    fn check_files(&self, warnings: &mut Vec<String>) {
        let auth = &self.auth;
        let mut check = |path: &Path, is_secret| warnings.extend(check_permissions(path, is_secret));
        for path in auth.key_files.iter().chain(auth.limited_keys.iter().map(|key| &key.file)) {
            check(path, read_keys(path).is_ok_and(|keys| keys.iter().any(Key::is_secret)));
        }
        let tls_key = self.tls.as_ref().and_then(|tls| match &tls.source {
            CertificateSource::Files { key, .. } => Some(key),
            CertificateSource::Text { .. } => None,
        });
        let link_tls = self.cluster.tls.as_ref();
        for path in
            [auth.user_files.passwords.as_ref(), tls_key, link_tls.map(|tls| &tls.key)].into_iter().flatten()
        {
            check(path, true);
        }
        let client_ca = self.tls.as_ref().and_then(|tls| tls.client_ca.as_ref());
        for path in [auth.user_files.access_list.as_ref(), client_ca, link_tls.map(|tls| &tls.ca)]
            .into_iter()
            .flatten()
        {
            check(path, false);
        }
    }
}

fn check_permissions(path: &Path, is_secret: bool) -> Option<String> {
    let mode = std::fs::metadata(path).ok()?.permissions().mode();
    let action = if mode & OTHERS_WRITE != 0 {
        "change"
    } else if mode & OTHERS_READ != 0 && is_secret {
        "read"
    } else {
        return None;
    };
    Some(format!("every user of this machine may {action} {0}; run 'chmod o-rw {0}'", path.display()))
}

/// Whether requests to a URL leave this machine without TLS.
fn is_exposed(url: &str) -> bool {
    url.starts_with("http://") && !super::jwks::is_local(url)
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::parse;

    #[test]
    fn each_unsafe_setting_gets_one_warning_and_its_remedy_none() {
        let tls = "tls = { certificate = 'a', key = 'b' }";
        let public = "listen = '0.0.0.0:1'\nauth.password_file = 'a'";
        let further = format!("{tls}\nauth.keys = ['a']\n[[listener]]\naddress = '0.0.0.0:1'");
        let admin = "admin = '0.0.0.0:1'\nauth.keys = ['a']";
        let key = "[[auth.limited_key]]\nfile = 'a'\ntopic_prefixes = ['a.']";
        for (unsafe_text, part, safe_text) in [
            (public, "passwords", &*format!("{public}\n{tls}")),
            (&format!("{further}\ntls = false"), "tokens", &further),
            (admin, "(admin)", &format!("{admin}\n{tls}")),
            ("auth.url = 'http://localhost@example.org/'", "auth.url", "auth.url = 'http://[::1]:80/'"),
            ("[[class]]\npattern = 'a/b'", "matches no topic", "[[class]]\npattern = 'a.>'"),
            (
                &format!("{key}\nsubject_prefix = ''"),
                "subject_prefix",
                &format!("{key}\nsubject_prefix = 'a-'"),
            ),
        ] {
            let warnings = parse(unsafe_text).unwrap().unsafe_settings();
            assert!(matches!(&warnings[..], [one] if one.contains(part)), "{unsafe_text}: {warnings:?}");
            assert_eq!(parse(safe_text).unwrap().unsafe_settings(), [""; 0], "{safe_text}");
        }
    }
}
