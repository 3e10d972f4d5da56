//! List of all keys of the configuration: how each is written outside the file, its value in force, and
//! whether a change needs a restart.

use super::{CertificateSource, LimitsFile, LinkTlsFiles, NodeConfig, TlsSettings, cluster};
use multibeam_token::{Filters, Manage, Rights};
use serde::Serialize;
use serde_json::Value;
use std::path::Path;

const BOUND: Option<&str> = Some("the port is opened at startup");
const LISTENER: Option<&str> = Some("TLS on the client port is set up at startup");
const RINGS: Option<&str> = Some("the shard threads are created at startup");
const LOCKED: Option<&str> = Some("the data directory is in use");
const DESCRIPTORS: Option<&str> = Some("file descriptors are reserved at startup");
const TICKETS: Option<&str> = Some("the TLS session tickets that clients hold depend on it");
const ANNOUNCED: Option<&str> = Some("connected clients rely on the current value");
const MEMORY: Option<&str> = Some("the memory in use could exceed the new limit");
const FILES: Option<&str> =
    Some("the path is fixed at startup, but changes to the file itself are loaded automatically");
const CLUSTER: Option<&str> = Some("cluster settings are read only at startup");
const CLASSES: Option<&str> = Some(
    "topic classes are stored in the cluster; use 'multibeam classes apply' to change them without a \
         restart",
);

/// How a variable or an option gives a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Without quotes.
    Text,
    /// Texts separated by commas, or a TOML array.
    List,
    /// As in the file.
    Toml,
}

/// A key of the configuration.
pub struct Key {
    /// With its sections, such as `limits.stop_deadline_ms`.
    pub name: String,
    /// Why it can't change while the node runs; `None` if nothing prevents that.
    pub restart: Option<&'static str>,
    pub(super) form: Form,
    read: Box<dyn Fn(&NodeConfig) -> Value>,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Key {
    /// Name of its environment variable.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("MULTIBEAM_{}", self.name.replace('.', "_").to_uppercase())
    }

    /// Its value in `config`; `null` if it has none.
    #[must_use]
    pub fn value(&self, config: &NodeConfig) -> Value {
        (self.read)(config)
    }
}

/// `read` returns the value that is in force. `None` means that the key is not set.
fn key<T: Serialize>(
    name: &str,
    form: Form,
    restart: Option<&'static str>,
    read: impl Fn(&NodeConfig) -> T + 'static,
) -> Key {
    let read = move |config: &NodeConfig| {
        serde_json::to_value(read(config)).expect("settings consist of numbers, strings, lists and tables")
    };
    Key { name: name.to_owned(), restart, form, read: Box::new(read) }
}

/// All keys, by section.
#[must_use]
pub fn keys() -> Vec<Key> {
    use Form::{List, Text, Toml};
    let mut keys = vec![
        key("listen", Text, BOUND, |config| config.listen),
        key("listener", Toml, BOUND, |config| config.listeners.clone()),
        key("require", List, LISTENER, |config| config.limits.required_auth_methods.main()),
        key("admin", Text, BOUND, |config| config.admin),
        key("api", Text, BOUND, |config| config.api),
        key("shards", Toml, RINGS, |config| config.shards),
        key("data_dir", Text, LOCKED, |config| path(&config.data_dir)),
        key("trusted_proxies", List, None, |config| {
            config.limits.trusted_proxies.iter().map(ToString::to_string).collect::<Vec<_>>()
        }),
        key("admin_proxies", List, None, |config| {
            config.admin_proxies.iter().map(ToString::to_string).collect::<Vec<_>>()
        }),
        key("presence", List, None, |config| config.shard.presence.to_vec()),
        key("connection_events", Toml, None, |config| config.shard.connection_events),
        key("storage", Text, CLASSES, |config| {
            config.shard.classes.configured().last().map(|class| class.storage)
        }),
        key("class", Toml, CLASSES, |config| config.shard.classes.configured().to_vec()),
        key("auth.keys", List, None, |config| {
            config.auth.key_files.iter().map(|file| path(file)).collect::<Vec<_>>()
        }),
        key("auth.limited_key", Toml, None, |config| config.auth.limited_keys.clone()),
        key("auth.jwks_url", Text, None, |config| {
            config.auth.jwks.as_ref().map(|jwks| without_secrets(&jwks.url))
        }),
        key("auth.jwks_ca", Text, None, |config| {
            config.auth.jwks.as_ref().and_then(|jwks| jwks.ca.as_deref()).map(path)
        }),
        key("auth.jwks_grants_rights", Toml, None, |config| config.auth.jwks_grants_rights),
        key("auth.jwks_backdating_ms", Toml, None, |config| config.auth.jwks_backdating.as_millis()),
        key("auth.url", Text, None, |config| {
            config.auth.backend.as_ref().map(|backend| without_secrets(&backend.url))
        }),
        key("auth.url_ca", Text, None, |config| {
            config.auth.backend.as_ref().and_then(|backend| backend.ca.as_deref()).map(path)
        }),
        key("auth.url_cache_ms", Toml, None, |config| {
            config.auth.backend.as_ref().map(|backend| backend.cache.as_millis())
        }),
        key("auth.password_file", Text, None, |config| config.auth.user_files.passwords.as_deref().map(path)),
        key("auth.acl_file", Text, None, |config| config.auth.user_files.access_list.as_deref().map(path)),
        key("auth.authenticated", Text, None, |config| {
            Some(rights(&config.auth.policy.authenticated)).filter(|text| !text.is_empty())
        }),
        key("auth.anonymous", Text, None, |config| config.auth.policy.anonymous.as_ref().map(rights)),
        key("auth.issuer", List, None, |config| config.auth.policy.issuers.clone()),
        key("auth.audience", List, None, |config| config.auth.policy.audiences.clone()),
        key("auth.lifetime_max_ms", Toml, None, |config| config.auth.policy.lifetime_max.as_millis()),
        key("auth.clock_skew_max_ms", Toml, None, |config| config.auth.policy.clock_skew_max.as_millis()),
        key("tls.certificate", Text, FILES, |config| tls_files(config).map(|[certificate, _]| certificate)),
        key("tls.key", Text, FILES, |config| tls_files(config).map(|[_, key]| key)),
        key("tls.required", Toml, LISTENER, |config| config.tls.as_ref().map(|tls| tls.is_required)),
        key("tls.allow_tls12", Toml, LISTENER, |config| config.tls.as_ref().map(|tls| tls.allows_tls12)),
        key("tls.client_ca", Text, FILES, |config| {
            config.tls.as_ref().and_then(|tls| tls.client_ca.as_deref()).map(path)
        }),
        key("tls.early_data", Toml, TICKETS, |config| config.tls.as_ref().map(|tls| tls.early_data)),
        key("tls.ticket_rotation_ms", Toml, TICKETS, |config| {
            config.tls.as_ref().map(|tls| tls.ticket_rotation.as_millis())
        }),
        key("websocket.origins", List, None, |config| config.origins.as_slice().to_vec()),
    ];
    keys.extend(LimitsFile::ALL.iter().map(|limit| {
        let restart = match limit.key {
            "http_connections_max" => DESCRIPTORS,
            "heartbeat_interval_ms" | "publish_window_bytes" => ANNOUNCED,
            "message_bytes_max"
            | "messages_bytes_max"
            | "values_bytes_max"
            | "users_bytes_max"
            | "topics_bytes_max"
            | "dedup_bytes_per_shard_max"
            | "idempotency_window_ms"
            | "delivery_history_entries_per_shard" => MEMORY,
            _ => None,
        };
        key(&format!("limits.{}", limit.key), Toml, restart, |config| limit.value(config))
    }));
    let link_tls = |name, file: fn(&LinkTlsFiles) -> &Path| {
        key(name, Text, CLUSTER, move |config| config.cluster.tls.as_ref().map(file).map(path))
    };
    keys.extend([
        key("cluster.listen", Text, BOUND, |config| config.cluster.listen),
        key("cluster.advertise", Text, CLUSTER, |config| config.cluster.advertise.clone()),
        key("cluster.announce_nodes", Toml, CLUSTER, |config| config.cluster.announce_nodes),
        key("cluster.advertise_clients", Text, CLUSTER, |config| config.cluster.advertise_clients.clone()),
        key("cluster.name", Text, CLUSTER, |config| config.cluster.name.clone()),
        key("cluster.cluster_name", Text, CLUSTER, |config| config.cluster.cluster_name.clone()),
        key("cluster.exit_when_drained", Toml, CLUSTER, |config| config.cluster.exits_when_drained),
        key("cluster.zone", Text, CLUSTER, |config| config.cluster.zone.clone()),
        key("cluster.initial_voters", List, CLUSTER, |config| config.cluster.initial_voters.clone()),
        key("cluster.join", List, CLUSTER, |config| config.cluster.join.clone()),
        link_tls("cluster.tls.ca", |files| &files.ca),
        link_tls("cluster.tls.certificate", |files| &files.certificate),
        link_tls("cluster.tls.key", |files| &files.key),
    ]);
    keys.extend(cluster::NUMBERS.iter().map(|(name, read)| {
        key(&format!("cluster.{name}"), Toml, CLUSTER, move |config| read(&config.cluster))
    }));
    keys
}

/// The name or variable of a key, as `spell` gives it, that is most similar to `wrong`.
pub(super) fn nearest(wrong: &str, spell: impl Fn(&Key) -> String) -> String {
    let similarity = |name: &String| strsim::sorensen_dice(wrong, name);
    keys().iter().map(spell).max_by(|a, b| similarity(a).total_cmp(&similarity(b))).unwrap_or_default()
}

/// A URL for logs and reports. Its user information and its query may contain a password.
pub(super) fn without_secrets(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (rest, query) = rest.split_once('?').map_or((rest, ""), |(before, _)| (before, "?***"));
    // A path may have `@` too. A password with an unescaped slash still leaves a colon before the first one.
    let has_user = rest.split('/').next().is_some_and(|authority| authority.contains(['@', ':']));
    let (user, rest) =
        rest.rsplit_once('@').filter(|_| has_user).map_or(("", rest), |(_, after)| ("***@", after));
    format!("{scheme}://{user}{rest}{query}")
}

fn path(path: &Path) -> String {
    path.to_string_lossy().into()
}

fn tls_files(config: &NodeConfig) -> Option<[String; 2]> {
    let Some(TlsSettings { source: CertificateSource::Files { certificate, key }, .. }) = &config.tls else {
        return None;
    };
    Some([path(certificate), path(key)])
}

/// Rights as the configuration has them.
fn rights(rights: &Rights) -> String {
    let filters = |filters: &Filters| filters.iter().collect::<Vec<_>>().join(" ");
    let names = [(Manage::Monitor, "monitor"), (Manage::Revoke, "revoke"), (Manage::Backend, "backend")];
    let granted: Vec<&str> =
        names.into_iter().filter(|(right, _)| rights.may(*right)).map(|(_, name)| name).collect();
    // `admin` includes the others.
    let manage = if rights.may(Manage::Admin) { "admin".to_owned() } else { granted.join(" ") };
    let parts = [
        ("publish", filters(&rights.publish)),
        ("subscribe", filters(&rights.subscribe)),
        ("manage", manage),
    ];
    let parts = parts.iter().filter(|(_, values)| !values.is_empty());
    parts.map(|(right, values)| format!("{right} {values}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::parse;
    use super::*;
    use std::collections::BTreeSet;

    /// The keys that the deserializer accepts in a section and its subsections. They are taken from its error
    /// for an unknown key.
    fn accepted(section: &str) -> BTreeSet<String> {
        let error = parse(&format!("{section}unknown = 1")).unwrap_err();
        let Some((_, names)) = error.split_once("unknown field `unknown`, expected") else {
            return [section.trim_end_matches('.').to_owned()].into();
        };
        names.split('`').skip(1).step_by(2).flat_map(|name| accepted(&format!("{section}{name}."))).collect()
    }

    #[test]
    fn all_keys_of_the_file_are_listed_and_have_a_variable_of_their_own() {
        assert_eq!(keys().into_iter().map(|key| key.name).collect::<BTreeSet<_>>(), accepted(""));
        assert_eq!(keys().iter().map(Key::variable).collect::<BTreeSet<_>>().len(), keys().len());
    }
}
