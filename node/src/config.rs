//! Settings of a node. The command line overrides the environment, which overrides the configuration file.
//!
//! Every setting has a default and a range, and its unit is part of its name. Zero never means "unlimited".
//! Errors name the key, and the line of the file, the variable or the option.

mod auth;
mod backend;
pub mod capacity;
mod cgroup;
mod classes;
mod cluster;
mod current;
mod file;
mod jwks;
mod key_help;
mod keys;
mod layers;
mod limits;
mod listeners;
mod log_filter;
mod loop_limits;
mod paths;
mod pem;
mod reload;
mod self_signed;
mod transports;
mod unsafe_settings;
mod users;

pub use auth::{Auth, AuthError, KeyFileError, LimitedKey};
pub use backend::{Backend, BackendError, BackendResponse};
pub use cgroup::{Cgroup, installed_bytes};
pub use classes::class_settings;
pub use cluster::{ClusterSettings, LinkTlsFiles, LinkTlsText, SEEDS_MAX, can_vote, cluster_settings};
pub use current::{Current, CurrentPublisher, CurrentReader, CurrentReaders};
pub(crate) use jwks::http_agent;
pub use jwks::{CaError, FetchError, Jwks, JwksError};
pub use key_help::{auth_settings, general_settings, tls_settings, websocket_settings};
pub use keys::{Key, keys};
pub use layers::{Origin, Overrides, UnknownSetting, unknown_variables};
pub use limits::{Limit, LimitsFile};
pub(crate) use listeners::LISTENERS_MAX;
pub use listeners::Listener;
pub use log_filter::{LogControl, LogFilter, LogFilterError};
pub use loop_limits::LoopLimits;
pub use multibeam_transport::{Network, NetworkError};
pub use paths::CONSENSUS_FILE;
pub(crate) use pem::{Pem, PemKind, read_pem};
pub use reload::{Change, LoadError, Reload, ReloadError};
pub use self_signed::{SelfSignedError, self_signed};
pub use transports::{CertificateSource, TlsError, TlsSettings};
pub use users::{UserFileError, UserFiles};

use crate::monitoring::WatchdogSettings;
use multibeam_broker::config::ShardConfig;
use multibeam_model::class::ClassFile;
use multibeam_store::StoreSettings;
use multibeam_transport::websocket::Origins;
use multibeam_wire::limits::BODY_BYTES_MAX;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub const LISTEN_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7400);
pub const ADMIN_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);
/// Valid numbers of shards. Each shard has a ring to every other, so their memory grows with the square.
pub const SHARDS: RangeInclusive<usize> = 1..=256;
/// Networks of load balancers. Each accepted connection is compared with all of them.
pub const TRUSTED_PROXIES_MAX: usize = 64;
/// Where the memory of the machine is unknown.
const MESSAGES_BYTES_DEFAULT: usize = 1 << 30;
const VALUES_BYTES_DEFAULT: usize = 128 << 20;
/// Least memory for messages of a shard: the last message of 16 topics, if each fits into a frame. With less,
/// topics would evict each other's only message.
pub const MESSAGES_BYTES_PER_SHARD_MIN: usize = 16 * 64 * 1024;

/// A message may take one part in this many of the memory for messages of a shard.
const LONGEST_MESSAGE_PART: usize = 8;

const _: () = assert!(MESSAGES_BYTES_PER_SHARD_MIN > 16 * BODY_BYTES_MAX);
const _: () = assert!(MESSAGES_BYTES_DEFAULT / *SHARDS.end() >= MESSAGES_BYTES_PER_SHARD_MIN);

/// All settings of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Client address. With port 0 the system chooses the port.
    pub listen: SocketAddr,
    /// Further client addresses.
    pub listeners: Vec<Listener>,
    /// Address of the admin server and the HTTP API; a loopback address unless there are keys for tokens.
    pub admin: SocketAddr,
    /// A further address that serves only the HTTP API and the health checks.
    pub api: Option<SocketAddr>,
    /// Number of shards, in [`SHARDS`].
    pub shards: usize,
    pub data_dir: PathBuf,
    /// Commands that one thread may have waiting in the ring of another.
    pub ring_commands: usize,
    /// Memory for stored messages of the node. [`NodeConfig::load`] divides it among the shards, which lend
    /// each other half of it.
    pub messages_bytes_max: usize,
    /// Memory for last values of the node, which is divided in the same way.
    pub values_bytes_max: usize,
    /// Memory for all that is charged to users, which is divided into fixed parts.
    pub users_bytes_max: usize,
    /// Memory for topics without subscribers, which is shared like that for messages.
    pub topics_bytes_max: usize,
    /// Settings of sessions and topics.
    pub shard: ShardConfig,
    /// Limits of the event loops.
    pub limits: LoopLimits,
    /// The store for classes on disk.
    pub store: StoreSettings,
    /// HTTP proxies in front of the admin server. A load balancer for TCP passes on any header, so
    /// `trusted_proxies` do not count there.
    pub admin_proxies: Vec<Network>,
    /// Connections of the admin server and the HTTP API.
    pub http_connections_max: usize,
    /// The memory that the default sizes were chosen for, if it is known.
    pub memory_bytes: Option<usize>,
    pub monitor: MonitorSettings,
    pub watchdog: WatchdogSettings,
    pub auth: Auth,
    /// TLS for clients.
    pub tls: Option<TlsSettings>,
    /// Web pages that may connect.
    pub origins: Origins,
    pub cluster: ClusterSettings,
    /// Where the keys come from that do not have their default.
    pub sources: BTreeMap<String, Origin>,
    /// `None` if the settings can't be read again.
    pub reload: Option<Reload>,
    /// `None` if the filter of the log can't be changed, because another program has embedded the node.
    pub log: Option<Arc<dyn LogControl>>,
}

/// Settings of connection tracking and stack sampling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MonitorSettings {
    /// Time after which a connection in trouble is reported; `None` turns tracking off.
    pub trouble_after: Option<Duration>,
    /// CPU time between two stack samples of a shard; `None` turns sampling off.
    pub sample_interval: Option<Duration>,
    /// 99th percentile of the turns of a second above which waits are sampled too.
    pub off_cpu_above: Option<Duration>,
}

impl Default for MonitorSettings {
    fn default() -> Self {
        let ms = |ms| Some(Duration::from_millis(ms));
        Self { trouble_after: ms(500), sample_interval: ms(10), off_cpu_above: ms(20) }
    }
}

/// Documentation of a key of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyHelp {
    pub key: &'static str,
    pub default: String,
    pub values: String,
    pub help: &'static str,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("can't read the configuration file {}: {error}", path.display())]
    Unreadable { path: PathBuf, error: std::io::Error },
    /// Not TOML, an unknown key, or a value of the wrong type or out of range. `detail` names the key.
    #[error("{origin}: {detail}")]
    Invalid { origin: Origin, detail: String },
    #[error(
        "messages_bytes_max = {bytes} is too small for {shards} shards, each of which needs \
         {MESSAGES_BYTES_PER_SHARD_MIN} bytes; set it to at least {}, or use fewer shards",
        shards * MESSAGES_BYTES_PER_SHARD_MIN
    )]
    MessagesTooFew { shards: usize, bytes: usize },
    #[error(
        "message_bytes_max = {message_bytes} is too large for the memory of {shards} shards; set \
         messages_bytes_max to at least {}, or use fewer shards",
        shards * message_bytes * LONGEST_MESSAGE_PART
    )]
    MessageTooLarge { shards: usize, message_bytes: usize },
    /// Settings of the section `[cluster]` contradict each other.
    #[error("{0}")]
    Cluster(String),
    #[error(
        "the admin address {0} is not a loopback address, and no token keys are configured, so anyone \
         could use the admin server; set keys in [auth], or use a loopback address such as {ADMIN_DEFAULT} \
         (--admin, or the setting admin)"
    )]
    AdminNotLoopback(SocketAddr),
    #[error(
        "anyone who can reach the admin address {0} could revoke tokens or change the cluster; remove the \
         rights admin and revoke from auth.anonymous, and use a token for these tasks ('multibeam token \
         --manage')"
    )]
    AdminOpen(SocketAddr),
    #[error(
        "anyone who can reach the api address {0} could revoke tokens or publish as a back end; set keys \
         in [auth] and remove the rights admin, revoke and backend from auth.anonymous, or use a loopback \
         address"
    )]
    ApiOpen(SocketAddr),
    #[error(
        "other machines can connect to {0}, but access control is not configured; to require tokens, set \
         keys in [auth] (--token-key); to allow clients without a token, give them rights, such as \
         anonymous = \"all\" in [auth] (--anonymous)"
    )]
    NoRights(SocketAddr),
}

impl NodeConfig {
    /// Reads the configuration file, if there is one, and applies the environment and the command line. Sizes
    /// that none of them gives follow the memory of this machine. `environment` looks up a variable.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn load(
        path: Option<&Path>,
        overrides: Overrides,
        environment: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, ConfigError> {
        let mut config = Self::with_data_dir(data_dir_default(&environment));
        file::apply(&layers::Layers::read(path, overrides, environment)?, &mut config)?;
        auth::complete(&mut config)?;
        if let Some(memory_bytes) =
            [installed_bytes(), Cgroup::own().memory_bytes].into_iter().flatten().min()
        {
            capacity::choose_sizes(&mut config, memory_bytes);
        }
        config.check()?;
        // The rest derives the settings of each shard and of the store from those of the node.
        config.shard.messages_bytes_max = config.messages_bytes_max / config.shards;
        config.shard.message_bytes_max = config.shard.message_bytes_max.min(config.longest_storable());
        config.shard.values_bytes_max = config.values_bytes_max / config.shards;
        config.shard.users_bytes_max = config.users_bytes_max / config.shards;
        config.shard.topics_bytes_max = config.topics_bytes_max / config.shards;
        config.ring_commands = capacity::ring_quota(config.shards);
        config.shard.ring_replies = capacity::ring_quota(config.shards);
        config.store.idempotency_window = config.shard.idempotency_window;
        config.store.topics_bytes_max = config.topics_bytes_max / capacity::HEADS_PART;
        config.store.fit_into(capacity::store_bytes_max(&config));
        config.shard.connection_bytes = capacity::bare_connection_bytes(&config);
        Ok(config)
    }

    /// The topic classes that this configuration asks for.
    #[must_use]
    pub fn class_file(&self) -> ClassFile {
        self.cluster.cluster_config(&self.shard).classes
    }

    /// The longest message that fits twice into each budget of a shard.
    const fn longest_storable(&self) -> usize {
        self.messages_bytes_max / self.shards / LONGEST_MESSAGE_PART
    }

    /// Checks what depends on several settings.
    fn check(&self) -> Result<(), ConfigError> {
        let shards = self.shards;
        let bytes = self.messages_bytes_max;
        if bytes / shards < MESSAGES_BYTES_PER_SHARD_MIN {
            return Err(ConfigError::MessagesTooFew { shards, bytes });
        }
        let message_bytes = self.shard.message_bytes_max;
        if self.sources.contains_key("limits.message_bytes_max") && message_bytes > self.longest_storable() {
            return Err(ConfigError::MessageTooLarge { shards, message_bytes });
        }
        if self.cluster.is_configured()
            && self.cluster.announce_nodes
            && self.cluster.advertise_clients.is_none()
            && self.listen.ip().is_unspecified()
        {
            // The host of `advertise` is no substitute, since clients may not be able to reach that network.
            return Err(ConfigError::Cluster(format!(
                "other nodes would redirect clients to {}; set advertise_clients in [cluster] to the host \
                 and port where clients reach this node, such as \"node-1.example.org:{}\"",
                self.listen,
                self.listen.port()
            )));
        }
        self.cluster.check()
    }

    /// The default settings, with `data_dir`.
    #[must_use]
    pub fn with_data_dir(data_dir: PathBuf) -> Self {
        let (classes, class_file) = classes::default_classes();
        Self {
            listen: LISTEN_DEFAULT,
            admin: ADMIN_DEFAULT,
            api: None,
            listeners: Vec::new(),
            shards: shards_default(),
            data_dir,
            ring_commands: 256,
            messages_bytes_max: MESSAGES_BYTES_DEFAULT,
            values_bytes_max: VALUES_BYTES_DEFAULT,
            users_bytes_max: ShardConfig::default().users_bytes_max,
            topics_bytes_max: ShardConfig::default().topics_bytes_max,
            shard: ShardConfig { classes: classes.into(), ..ShardConfig::default() },
            limits: LoopLimits::default(),
            store: StoreSettings::default(),
            admin_proxies: Vec::new(),
            http_connections_max: capacity::HTTP_CONNECTIONS,
            memory_bytes: None,
            monitor: MonitorSettings::default(),
            watchdog: WatchdogSettings::default(),
            auth: Auth::default(),
            tls: None,
            origins: Origins::default(),
            cluster: ClusterSettings::with_classes(class_file),
            sources: BTreeMap::new(),
            reload: None,
            log: None,
        }
    }
}

/// One per core, and at least two, so that messages between shards are always exercised.
fn shards_default() -> usize {
    let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    cores.clamp(2, *SHARDS.end())
}

/// `$XDG_DATA_HOME/multibeam`, else `$HOME/.local/share/multibeam`, else `multibeam-data` in the working
/// directory. Relative paths in the variables are ignored, as the XDG specification requires.
fn data_dir_default(environment: impl Fn(&str) -> Option<OsString>) -> PathBuf {
    let absolute = |name| environment(name).map(PathBuf::from).filter(|path| path.is_absolute());
    if let Some(data) = absolute("XDG_DATA_HOME") {
        data.join("multibeam")
    } else if let Some(home) = absolute("HOME") {
        home.join(".local/share/multibeam")
    } else {
        PathBuf::from("multibeam-data")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(variables: &'static [(&str, &str)]) -> impl Fn(&str) -> Option<OsString> {
        move |name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into())
    }

    #[test]
    fn default_data_directory_depends_on_environment() {
        for (variables, path) in [
            (&[("XDG_DATA_HOME", "/x"), ("HOME", "/h")][..], "/x/multibeam"),
            (&[("XDG_DATA_HOME", ""), ("HOME", "/h")], "/h/.local/share/multibeam"),
            (&[("XDG_DATA_HOME", "x"), ("HOME", "/h")], "/h/.local/share/multibeam"),
            (&[], "multibeam-data"),
        ] {
            assert_eq!(data_dir_default(with(variables)), PathBuf::from(path), "{variables:?}");
        }
    }

    #[test]
    fn admin_address_must_be_loopback_without_keys() {
        for (admin, good) in
            [("127.0.0.2:1", true), ("[::1]:1", true), ("0.0.0.0:1", false), ("[::]:1", false)]
        {
            let mut overrides = Overrides::default();
            overrides.set("--admin", "admin", admin).unwrap();
            let result = NodeConfig::load(None, overrides, with(&[]));
            assert_eq!(result.is_ok(), good, "{admin}: {result:?}");
        }
    }

    #[test]
    fn advertise_clients_is_required_when_listening_on_all_addresses() {
        let mut config = NodeConfig::with_data_dir("x".into());
        config.listen = "0.0.0.0:7400".parse().unwrap();
        assert!(config.check().is_ok(), "a single node redirects no clients");
        config.cluster.listen = Some("127.0.0.1:7401".parse().unwrap());
        assert!(config.check().is_ok(), "clients are not told its address");
        config.cluster.announce_nodes = true;
        let error = config.check().unwrap_err().to_string();
        for part in ["0.0.0.0:7400", "advertise_clients in [cluster]", "\"node-1.example.org:7400\""] {
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
        config.cluster.advertise_clients = Some("10.0.0.1:7400".to_owned());
        assert!(config.check().is_ok());
    }

    #[test]
    fn ring_of_a_thread_does_not_grow_with_the_shards() {
        let slots = |shards: usize| {
            let mut overrides = Overrides::default();
            overrides.set("--shards", "shards", &shards.to_string()).unwrap();
            overrides.set("--set", "limits.messages_bytes_max", "17179869184").unwrap();
            let config = NodeConfig::load(None, overrides, with(&[])).unwrap();
            let quota = config.ring_commands + config.shard.ring_replies;
            (multibeam_broker::turn::ShardSetup::threads_for(shards) * quota).next_power_of_two()
        };
        assert_eq!([16, 64, 128].map(slots), [slots(8); 3]);
        assert_eq!(slots(*SHARDS.end()), 2 * slots(8));
    }

    #[test]
    fn message_memory_is_divided_among_shards() {
        let load = |shards: usize| {
            let mut overrides = Overrides::default();
            overrides.set("--shards", "shards", &shards.to_string()).unwrap();
            overrides.set("--set", "limits.messages_bytes_max", "1073741824").unwrap();
            NodeConfig::load(None, overrides, with(&[])).unwrap().shard.messages_bytes_max
        };
        assert_eq!((load(1), load(3), load(256)), (1 << 30, (1 << 30) / 3, 4 << 20));
        let mut config = NodeConfig::with_data_dir("x".into());
        config.shards = 3;
        config.messages_bytes_max = 3 * MESSAGES_BYTES_PER_SHARD_MIN;
        assert!(config.check().is_ok());
        config.messages_bytes_max -= 1;
        let error = config.check().unwrap_err().to_string();
        for part in ["messages_bytes_max = 3145727", "3 shards", "at least 3145728"] {
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
    }

    #[test]
    fn value_memory_is_divided_among_shards() {
        let mut overrides = Overrides::default();
        overrides.set("--shards", "shards", "4").unwrap();
        overrides.set("--set", "limits.values_bytes_max", "8388608").unwrap();
        assert_eq!(NodeConfig::load(None, overrides, with(&[])).unwrap().shard.values_bytes_max, 2 << 20);
    }

    #[test]
    fn default_has_at_least_two_shards() {
        assert!(NodeConfig::load(None, Overrides::default(), with(&[])).unwrap().shards >= 2);
    }
}
