//! The tables `[[listener]]` of the configuration file: further addresses for clients, and what each
//! requires.

use super::file::address;
use super::layers::Source;
use super::{ConfigError, NodeConfig};
use multibeam_token::{AuthMethod, AuthMethods, Rights};
use multibeam_transport::ByListener;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Each listener takes a descriptor on every shard.
pub(crate) const LISTENERS_MAX: usize = 8;

/// A further address for clients. It serves the same protocols as `listen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listener {
    #[serde(deserialize_with = "address")]
    pub address: SocketAddr,
    /// Whether connections without TLS are refused. `None` for the setting `tls.required`.
    pub tls: Option<bool>,
    /// The credentials without which a client is refused. `None` for the top-level setting `require`.
    pub require: Option<AuthMethods>,
}

/// The settings in force for `listen` or for a further listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListenerRules {
    pub(crate) address: SocketAddr,
    pub(crate) requires_tls: bool,
    pub(crate) required: AuthMethods,
}

/// Checks the listeners against the sections `[tls]` and `[auth]`, and sets them. `required` is their
/// default.
pub(super) fn apply(
    listeners: Vec<Listener>,
    required: AuthMethods,
    source: Source<'_>,
    config: &mut NodeConfig,
) -> Result<(), ConfigError> {
    let invalid = |detail: String| Err(source.invalid("listener", detail));
    if listeners.len() > LISTENERS_MAX {
        return invalid(format!(
            "{} listeners are configured; the limit is {LISTENERS_MAX}",
            listeners.len()
        ));
    }
    for (index, Listener { address, tls, .. }) in listeners.iter().enumerate() {
        if address.port() == 0 {
            return invalid(format!("the listener {address} needs a port other than 0"));
        } else if *address == config.listen
            || listeners[..index].iter().any(|other| other.address == *address)
        {
            return invalid(format!("the node already listens on {address}; remove this listener"));
        } else if *tls == Some(true) && config.tls.is_none() {
            return invalid(format!(
                "the listener {address} needs a certificate; set certificate and key in [tls]"
            ));
        }
    }
    config.listeners = listeners;
    config.limits.required_auth_methods = ByListener::new(required, []);
    config.limits.required_auth_methods = config.by_listener(|listener| listener.required);
    check_auth_methods(source, config)
}

/// Refuses a requirement that no client could meet, and an access list that any client could avoid.
fn check_auth_methods(source: Source<'_>, config: &NodeConfig) -> Result<(), ConfigError> {
    let auth = &config.auth;
    for ListenerRules { address, required, .. } in config.listener_rules() {
        let problem = if required.has(AuthMethod::Password) && required.has(AuthMethod::Token) {
            "a password and a token, but a client can send only one of them; remove one"
        } else if required.has(AuthMethod::Certificate) && !auth.policy.accepts_certificates {
            "a certificate; set tls.client_ca"
        } else if required.has(AuthMethod::Password) && !auth.takes_passwords() {
            "a password; set auth.password_file or auth.url"
        } else if required.has(AuthMethod::Token) && !auth.has_keys() {
            "a token; set auth.keys"
        } else {
            continue;
        };
        let key = if address == config.listen { "require" } else { "listener" };
        return Err(source.invalid(key, format!("the listener {address} requires {problem}")));
    }
    let is_http_public = config.api.iter().chain([&config.admin]).any(|address| !address.ip().is_loopback());
    let is_open = auth.policy.anonymous == Some(Rights::all_topics())
        && (is_http_public || config.listener_rules().all(|listener| listener.required.is_empty()));
    if is_open && auth.user_files.access_list.is_some() {
        let error = "auth.acl_file has no effect with anonymous = \"all\", because a user could connect \
            without a name; list fewer rights in auth.anonymous, or set require = [\"password\"] for a \
            listener and keep admin and api on loopback addresses";
        return Err(source.invalid("auth.acl_file", error.to_owned()));
    }
    Ok(())
}

impl NodeConfig {
    fn main_listener(&self) -> ListenerRules {
        ListenerRules {
            address: self.listen,
            requires_tls: self.tls.as_ref().is_some_and(|tls| tls.is_required),
            required: self.limits.required_auth_methods.main(),
        }
    }

    /// All addresses for clients, beginning with `listen`.
    pub(super) fn listener_rules(&self) -> impl Iterator<Item = ListenerRules> {
        let main = self.main_listener();
        let further = self.listeners.iter().map(move |listener| ListenerRules {
            address: listener.address,
            requires_tls: listener.tls.unwrap_or(main.requires_tls),
            required: listener.require.unwrap_or(main.required),
        });
        std::iter::once(main).chain(further)
    }

    /// One setting of all listeners, in the form in which a shard looks it up.
    pub(crate) fn by_listener<T: Copy + PartialEq>(&self, setting: fn(ListenerRules) -> T) -> ByListener<T> {
        let all = self.listener_rules().map(|listener| (listener.address, setting(listener)));
        ByListener::new(setting(self.main_listener()), all)
    }

    /// One of the addresses for clients that other machines can reach, if there is any.
    #[must_use]
    pub fn public_client_address(&self) -> Option<SocketAddr> {
        self.listener_rules().map(|listener| listener.address).find(|address| !address.ip().is_loopback())
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::parse;

    #[test]
    fn errors_name_the_listener() {
        for (table, part) in [
            ("address = '0.0.0.0:8883'\ntls = true", "needs a certificate"),
            ("address = '127.0.0.1:7400'", "already listens"),
            ("address = '0.0.0.0:0'", "other than 0"),
            ("address = '0.0.0.0:1'\nrequire = ['certificate']", "0.0.0.0:1 requires a certificate"),
            ("address = '0.0.0.0:1'\nrequire = ['password', 'token']", "only one of them"),
            ("address = '0.0.0.0:1'\nrequire = ['pasword']", "`password`"),
        ] {
            let error = parse(&format!("[[listener]]\n{table}")).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
