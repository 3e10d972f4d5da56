//! Keys and sections of the configuration (TOML).

use super::auth::AuthFile;
use super::classes::{ClassTable, class_set};
use super::cluster::ClusterFile;
use super::layers::{Layers, Source};
use super::limits::LimitsFile;
use super::transports::{TlsFile, WebSocketFile};
use super::{ConfigError, Network, NodeConfig, SHARDS, TRUSTED_PROXIES_MAX};
use multibeam_model::class::Storage;
use multibeam_wire::TopicFilter;
use serde::{Deserialize, Deserializer};
use smol_str::SmolStr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Content of the file. Settings without a key keep their defaults.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ConfigFile {
    #[serde(deserialize_with = "some_address")]
    listen: Option<SocketAddr>,
    #[serde(deserialize_with = "some_address")]
    admin: Option<SocketAddr>,
    #[serde(deserialize_with = "some_address")]
    api: Option<SocketAddr>,
    shards: Option<usize>,
    data_dir: Option<PathBuf>,
    #[serde(deserialize_with = "networks")]
    trusted_proxies: Vec<Network>,
    #[serde(deserialize_with = "networks")]
    admin_proxies: Vec<Network>,
    #[serde(deserialize_with = "filters")]
    presence: Vec<SmolStr>,
    connection_events: bool,
    storage: Option<Storage>,
    limits: LimitsFile,
    auth: AuthFile,
    tls: Option<TlsFile>,
    websocket: WebSocketFile,
    cluster: ClusterFile,
    /// Topic classes, which take precedence over the built-in ones.
    class: Vec<ClassTable>,
    listener: Vec<super::Listener>,
    require: multibeam_token::AuthMethods,
}

pub(super) fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(deserializer)?;
    let wrong = || {
        serde::de::Error::custom(format!(
            "{text:?} is not an address; expected IP:PORT, such as 127.0.0.1:7400"
        ))
    };
    text.parse().map_err(|_| wrong())
}

fn some_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SocketAddr>, D::Error> {
    address(deserializer).map(Some)
}

fn networks<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Network>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    if texts.len() > TRUSTED_PROXIES_MAX {
        let found = texts.len();
        return Err(serde::de::Error::custom(format!(
            "{found} networks are listed; the limit is {TRUSTED_PROXIES_MAX}"
        )));
    }
    texts.iter().map(|text| text.parse()).collect::<Result<_, _>>().map_err(serde::de::Error::custom)
}

/// Filters for presence. Each subscription is compared with all of them.
const PRESENCE_FILTERS_MAX: usize = 64;

fn filters<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SmolStr>, D::Error> {
    let filters = Vec::<SmolStr>::deserialize(deserializer)?;
    let invalid =
        filters.iter().find_map(|text| Some(format!("{text:?}: {}", TopicFilter::check(text).err()?)));
    let excess = (filters.len() > PRESENCE_FILTERS_MAX)
        .then(|| format!("the limit is {PRESENCE_FILTERS_MAX} filters"));
    invalid.or(excess).map_or(Ok(filters), |error| Err(serde::de::Error::custom(error)))
}

/// Applies the values of all layers to `config`.
pub(super) fn apply(layers: &Layers, config: &mut NodeConfig) -> Result<(), ConfigError> {
    let table = layers.merge()?;
    let origins = layers.origins(&table);
    let file = ConfigFile::deserialize(toml::de::Deserializer::from(toml::Spanned::new(0..0, table)));
    file.map_err(|error| layers.malformed(&error))?.apply(Source { layers, origins: &origins }, config)?;
    config.sources = origins;
    Ok(())
}

impl ConfigFile {
    fn apply(self, source: Source<'_>, config: &mut NodeConfig) -> Result<(), ConfigError> {
        config.listen = self.listen.unwrap_or(config.listen);
        config.admin = self.admin.unwrap_or(config.admin);
        config.api = self.api;
        let shards = *SHARDS.start() as u64..=*SHARDS.end() as u64;
        source.check_range("shards", self.shards.map(|shards| shards as u64), shards)?;
        config.shards = self.shards.unwrap_or(config.shards);
        config.data_dir = self.data_dir.unwrap_or_else(|| config.data_dir.clone());
        config.limits.trusted_proxies = self.trusted_proxies;
        config.admin_proxies = self.admin_proxies;
        config.shard.presence = self.presence.into();
        config.shard.connection_events = self.connection_events;
        config.tls = self.tls.map(|tls| tls.settings(source)).transpose()?;
        config.origins = self.websocket.origins;
        let (classes, class_file) = class_set(&self.class, self.storage, source)?;
        config.shard.classes = Arc::new(classes);
        config.cluster.times.classes = class_file;
        self.auth.apply(source, config)?;
        super::listeners::apply(self.listener, self.require, source, config)?;
        self.cluster.apply(source, &mut config.cluster)?;
        self.limits.apply(source, config)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn parse(text: &str) -> Result<NodeConfig, String> {
        let mut layers = Layers::default();
        layers.push(super::super::Origin::File { path: "node.toml".into(), line: 1 }, text);
        let mut config = NodeConfig::with_data_dir("x".into());
        apply(&layers, &mut config).map_err(|error| error.to_string())?;
        Ok(config)
    }

    #[test]
    fn all_top_level_settings_are_applied() {
        let text = "listen = '0.0.0.0:1'\nadmin = '[::1]:2'\nshards = 3\ndata_dir = '/d'\n\
                    trusted_proxies = ['10.0.0.0/8', '::1']\n[limits]\nack_timeout_ms = 1000\n";
        let config = parse(text).unwrap();
        assert_eq!(config.listen.to_string(), "0.0.0.0:1");
        assert_eq!(config.admin.to_string(), "[::1]:2");
        assert_eq!((config.shards, config.data_dir), (3, "/d".into()));
        let trusted_proxies = ["10.0.0.0/8", "::1"].map(|network| network.parse().unwrap());
        assert_eq!(config.limits.trusted_proxies, trusted_proxies);
        assert_eq!(config.shard.ack_timeout.as_millis(), 1000);
        assert!(parse("").is_ok());
    }

    #[test]
    fn errors_name_file_line_and_key() {
        for (text, parts) in [
            ("\nlissten = 'x'", &["node.toml, line 2", "`lissten`"][..]),
            ("shards = 'two'", &["line 1", "shards: ", "string", "expected a whole number"]),
            ("presence = 'a'", &["line 1", "presence: ", "expected a list"]),
            ("connection_events = 'yes'", &["line 1", "expected true or false"]),
            ("shards = 0", &["node.toml", "shards = 0", "1 to 256"]),
            ("listen = 'localhost:7400'", &["line 1", "listen: ", "IP:PORT"]),
            ("\ntrusted_proxies = ['10.0.0.1/8']", &["line 2", "trusted_proxies: ", "10.0.0.1/8"]),
            ("[limits]\n\nack_timeout_ms = 0", &["ack_timeout_ms = 0", "1000 to 3600000"]),
            ("[limits]\nack_timeout = 5", &["line 2", "`ack_timeout`"]),
            ("[limits]\nstop_deadline_ms = -5", &["line 2", "stop_deadline_ms"]),
            ("shards 3", &["line 1"]),
            ("a = 1\nb = [", &["line "]),
        ] {
            let error = parse(text).unwrap_err();
            assert!(!error.contains('\n'), "{error}");
            for part in parts {
                assert!(error.contains(part), "{part:?} is not in {error:?}");
            }
        }
    }
}
