//! The section `[cluster]` of the configuration: addresses, first voters, TLS, and the times of the cluster.

use super::layers::Source;
use super::limits::Setting;
use super::{ConfigError, KeyHelp, Pem};
use multibeam_broker::config::ShardConfig;
use multibeam_cluster::{ClusterConfig, WEIGHT_MAX};
use multibeam_consensus::Settings;
use multibeam_model::class::{ClassFile, Pattern};
use multibeam_wire::limits::{CLUSTER_NAME_BYTES_MAX, VOTERS_MAX, ZONE_BYTES_MAX};
use serde::{Deserialize, Deserializer};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Addresses in `initial_voters` and `join` together.
pub const SEEDS_MAX: usize = 32;

/// Whether a cluster can have this many voters. An even number tolerates no more failures than one voter
/// less.
#[must_use]
pub const fn can_vote(voters: usize) -> bool {
    voters <= VOTERS_MAX && voters % 2 == 1
}

/// Files of the section `[cluster.tls]`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkTlsFiles {
    /// Certificate of the cluster's CA; several while the CA is being replaced.
    pub ca: PathBuf,
    /// This node's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// Private key of that certificate.
    pub key: PathBuf,
}

/// The contents of [`LinkTlsFiles`], for programs that embed a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkTlsText {
    pub ca: &'static str,
    pub certificate: &'static str,
    pub key: &'static str,
}

impl From<LinkTlsText> for Pem {
    fn from(text: LinkTlsText) -> Self {
        Self { ca: text.ca.into(), certificate: text.certificate.into(), key: text.key.into() }
    }
}

/// Settings of the section `[cluster]`.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// Address for links. `None`: the node is a cluster of its own.
    pub listen: Option<SocketAddr>,
    /// Address at which other nodes reach `listen`.
    pub advertise: Option<String>,
    /// Address at which clients reach this node.
    pub advertise_clients: Option<String>,
    /// Whether clients are told the addresses of other nodes.
    pub announce_nodes: bool,
    /// The classes that may lose stored data when a standalone node applies its configuration at its start.
    pub discard: Vec<Pattern>,
    /// Whether a standalone node may start although the files of its messages are missing.
    pub discards_store: bool,
    /// Name of the node, which determines its id.
    pub name: Option<String>,
    /// Name of the cluster; empty if it is not set.
    pub cluster_name: String,
    /// Whether the process ends when the node is drained, or waits for a signal.
    pub exits_when_drained: bool,
    /// Link addresses of the first voters.
    pub initial_voters: Vec<String>,
    /// Link addresses of known members.
    pub join: Vec<String>,
    /// Relative share of the partitions.
    pub weight: u8,
    /// The group of nodes that may fail together; empty if it is not set.
    pub zone: String,
    pub tls: Option<LinkTlsFiles>,
    /// If set, the files of `tls` are not read.
    pub tls_text: Option<LinkTlsText>,
    /// Time for a node that stops to give its partitions and clients to others.
    pub drain_max: Duration,
    /// Clients per second that are asked to use another node, if their node stops or has more than its share.
    pub redirect_rate: u32,
    /// Times and sizes; [`ClusterSettings::cluster_config`] adds the topic classes.
    pub times: ClusterConfig,
    pub consensus: Settings,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            listen: None,
            advertise: None,
            advertise_clients: None,
            announce_nodes: false,
            discard: Vec::new(),
            discards_store: false,
            name: None,
            cluster_name: String::new(),
            exits_when_drained: true,
            initial_voters: Vec::new(),
            join: Vec::new(),
            weight: 1,
            zone: String::new(),
            tls: None,
            tls_text: None,
            drain_max: Duration::from_secs(20),
            redirect_rate: 1000,
            times: ClusterConfig::default(),
            consensus: Settings::default(),
        }
    }
}

impl ClusterSettings {
    /// The default settings, with the classes of a file.
    pub(super) fn with_classes(classes: ClassFile) -> Self {
        Self { times: ClusterConfig { classes, ..ClusterConfig::default() }, ..Self::default() }
    }

    /// Whether the node is part of a cluster with other nodes.
    #[must_use]
    pub const fn is_configured(&self) -> bool {
        self.listen.is_some()
    }

    /// The name that determines the node id: `name`, or else `advertise`.
    #[must_use]
    pub fn node_name(&self) -> Option<String> {
        self.is_configured().then(|| self.name.clone().or_else(|| self.advertise.clone())).flatten()
    }

    /// Whether the configuration contains this link address.
    #[must_use]
    pub fn names(&self, address: &str) -> bool {
        self.initial_voters.iter().chain(&self.join).any(|named| named == address)
    }

    /// `times` with the classes of a new cluster, and the time in which an excluded node redirects its
    /// clients.
    #[must_use]
    pub fn cluster_config(&self, shard: &ShardConfig) -> ClusterConfig {
        // A program that embeds a node may have replaced the classes after the file was read.
        let is_from_file = self.times.classes.classes == shard.classes.configured();
        let classes = if is_from_file {
            self.times.classes.clone()
        } else {
            ClassFile::stating(shard.classes.configured().to_vec())
        };
        // The last client that is redirected needs some time to connect elsewhere.
        let close_after = shard.goaway_spread + Duration::from_secs(2);
        ClusterConfig { classes, close_after, ..self.times.clone() }
    }

    /// Whether this node may dial `address`. Without TLS, a node that listens on a loopback address dials
    /// only this machine, even if a peer names another address.
    #[must_use]
    pub fn may_dial(&self, address: &str) -> bool {
        let on_this_machine = self.listen.is_some_and(|listen| listen.ip().is_loopback());
        self.tls.is_some() || !on_this_machine || is_loopback(address)
    }

    /// Checks the combination of settings.
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let wrong = |sentence: String| Err(ConfigError::Cluster(sentence));
        self.times.check().map_err(|error| ConfigError::Cluster(error.to_string()))?;
        self.consensus.check().map_err(|error| ConfigError::Cluster(error.to_string()))?;
        let Some(listen) = self.listen else {
            let alone = self.initial_voters.is_empty() && self.join.is_empty() && self.tls.is_none();
            return if alone && self.advertise.is_none() && self.name.is_none() {
                Ok(())
            } else {
                wrong(
                    "the section [cluster] has no listen: set it to the address on which this node accepts \
                     connections from other nodes"
                        .into(),
                )
            };
        };
        let voters = self.initial_voters.len();
        if voters > 0 && !can_vote(voters) {
            return wrong(format!(
                "initial_voters in [cluster] has {voters} addresses: list an odd number, at most \
                 {VOTERS_MAX}; other nodes join later"
            ));
        }
        if voters + self.join.len() > SEEDS_MAX {
            return wrong(format!(
                "initial_voters and join together have more than {SEEDS_MAX} addresses: list fewer"
            ));
        }
        let advertised = self.advertise.as_ref().map_or(Some(listen), |address| address.parse().ok());
        if let Some(address) = advertised.filter(|it| it.ip().is_unspecified() || it.port() == 0) {
            return wrong(format!(
                "other nodes can't connect to {address}: set advertise in [cluster] to a host and port that \
                 they can reach"
            ));
        }
        if !(1..=WEIGHT_MAX).contains(&self.weight) {
            return wrong(format!("weight = {} in [cluster]: choose 1 to {WEIGHT_MAX}", self.weight));
        }
        if self.tls.is_none() {
            let listens = listen.ip().is_loopback();
            let dialled = self.initial_voters.iter().chain(&self.join).chain(&self.advertise);
            let far = dialled.into_iter().find(|address| !is_loopback(address));
            if let Some(far) = far.cloned().or_else(|| (!listens).then(|| listen.to_string())) {
                return wrong(format!(
                    "{far} is not a loopback address, so connections between nodes need TLS: set ca, \
                     certificate and key in [cluster.tls] ('multibeam cluster init-ca' creates \
                     certificates for a trial)"
                ));
            }
        }
        Ok(())
    }
}

/// Whether a HOST:PORT is certainly on this machine.
fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[derive(Clone, Copy, Debug)]
struct Address(SocketAddr);

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        super::file::address(deserializer).map(Self)
    }
}

macro_rules! cluster_settings {
    (
        words { $($(#[doc = $help:literal])* $word:ident: $type:ty, $none:literal, $values:literal;)* }
        numbers {
            $($(#[doc = $doc:literal])* $key:ident: $low:literal to $high:literal => $($field:ident).+;)*
        }
    ) => {
        /// The section as it stands in the file. An absent key keeps its default.
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub(super) struct ClusterFile {
            $($(#[doc = $help])* $word: Option<$type>,)*
            $($(#[doc = $doc])* $key: Option<u64>,)*
        }

        /// The keys of the section, in the order of the documents.
        #[must_use]
        pub fn cluster_settings() -> Vec<KeyHelp> {
            let defaults = ClusterSettings::default();
            vec![
                $(KeyHelp {
                    key: stringify!($word),
                    default: $none.to_owned(),
                    values: $values.to_owned(),
                    help: concat!($($help),*).trim_ascii(),
                },)*
                $(KeyHelp {
                    key: stringify!($key),
                    default: Setting::number(&defaults.$($field).+).to_string(),
                    values: format!("{} to {}", $low, $high),
                    help: concat!($($doc),*).trim_ascii(),
                },)*
            ]
        }

        /// The numeric keys, and how to read each.
        pub(super) const NUMBERS: &[(&str, fn(&ClusterSettings) -> u64)] =
            &[$((stringify!($key), |settings| Setting::number(&settings.$($field).+)),)*];

        impl ClusterFile {
            fn apply_numbers(
                &self,
                source: Source<'_>,
                settings: &mut ClusterSettings,
            ) -> Result<(), ConfigError> {
                $(if let Some(value) = self.$key {
                    source.check_range(concat!("cluster.", stringify!($key)), Some(value), $low..=$high)?;
                    settings.$($field).+ = Setting::from_number(value);
                })*
                Ok(())
            }
        }
    };
}

cluster_settings! {
    words {
        /// Address on which this node accepts connections from other nodes. Without it, the node runs on its
        /// own.
        listen: Address, "none", "IP:PORT";
        /// Address that other nodes use to reach this node. Set it if they cannot connect to `listen`, for
        /// example because that is `0.0.0.0`.
        advertise: String, "`listen`", "HOST:PORT";
        /// Whether clients are told the addresses of the other nodes, so that they can connect to them
        /// directly. Leave it off behind a load balancer.
        announce_nodes: bool, "`false`", "`true`, `false`";
        /// Address that clients use to reach this node directly. It is required if `announce_nodes` is on and
        /// the node listens for clients on all interfaces.
        advertise_clients: String, "the address for clients", "HOST:PORT";
        /// Name of the node, from which its id is derived. To rename a node, start it with an empty data
        /// directory. A node that had no name can be given one, and keeps its id.
        name: String, "`advertise`, when the data directory is new", "a string";
        /// Name of the cluster. Nodes with different names refuse each other, so that a wrong address cannot
        /// mix a test system with production. To change it, stop all nodes.
        cluster_name: String, "none", "a string of at most 63 bytes";
        /// Whether the process exits once `multibeam cluster drain` has completed. Turn it off where a
        /// process that exits is started again, as in Kubernetes. The drained node then stays up, and not
        /// ready, until it is stopped.
        exit_when_drained: bool, "`true`", "`true`, `false`";
        /// The group of nodes that may fail together with this one, such as an availability zone or a rack.
        /// Replicas and voters are spread over the zones.
        zone: String, "none", "a string of at most 63 bytes";
        /// Cluster addresses of the nodes that form the cluster and become its first voters. Use the same
        /// list on all of them, with an odd number of addresses, at most 7. Together with `join`, at most 32
        /// addresses are allowed.
        initial_voters: Vec<String>, "none", "a list of HOST:PORT";
        /// Cluster addresses of existing members. Set it on a node that joins a running cluster.
        join: Vec<String>, "none", "a list of HOST:PORT";
        /// The CA, certificate and key that secure the connections between nodes. They are required unless
        /// all cluster addresses are loopback addresses.
        tls: LinkTlsFiles, "no TLS", "`ca`, `certificate`, `key`";
    }
    numbers {
        /// This node's share of the partitions, relative to the other nodes. A node with weight 2 gets about
        /// twice as many as a node with weight 1.
        weight: 1 to 8 => weight;
        /// Number of nodes that vote on changes to the cluster, which must be odd. The cluster works while a
        /// majority of them is running. If there are too few voters, other members are promoted
        /// automatically.
        voters: 1 to 7 => times.voters;
        /// Interval in milliseconds between the heartbeats that voters and members exchange. A voter that has
        /// lost the controller starts an election after 3 to 6 intervals. A node that has had no lease for 20
        /// intervals considers itself cut off from the cluster, and redirects its clients to other nodes.
        heartbeat_ms: 10 to 10_000 => times.heartbeat;
        /// Duration in milliseconds of the lease that a node needs in order to lead partitions. Each
        /// heartbeat renews it, and it must be at least three times `heartbeat_ms`. A longer lease tolerates
        /// a slower network, but failover takes longer. A node that has sent no heartbeat for about this time
        /// is considered failed, and other nodes take over its partitions.
        lease_ms: 30 to 60_000 => times.lease;
        /// Time in milliseconds after which a voter that does not respond is replaced by another member, if
        /// there is one.
        voter_patience_ms: 1_000 to 604_800_000 => times.voter_patience;
        /// Time in milliseconds that a partition stays offline when all nodes with its replicas are gone. It
        /// then starts again without its messages, and subscribers get a gap. With 0, it waits until a
        /// replica returns or an operator decides. Replicas on disk are never given up by this timer.
        abandon_after_ms: 0 to 604_800_000 => times.abandon_after;
        /// Time in milliseconds after which the replicas of an absent node are recreated on other nodes. They
        /// are recreated at once if fewer than `min_in_sync` replicas are left.
        replace_after_ms: 0 to 604_800_000 => times.replace_after;
        /// Maximum time in milliseconds that a stopping node spends handing over its partitions and clients
        /// to other nodes. With 0, it waits only until its vote has moved, if that is needed. It does not
        /// limit `multibeam cluster drain`.
        drain_ms: 0 to 3_600_000 => drain_max;
        /// Number of clients per second that a node asks to move to another node. It does so when it stops,
        /// or when it has more than 1.2 times the average number of clients.
        redirect_rate: 1 to 1_000_000 => redirect_rate;
        /// Time in milliseconds that two nodes may be unable to exchange data before one of them is excluded
        /// from the cluster. The excluded node returns by itself when the network is repaired.
        exclude_after_ms: 500 to 604_800_000 => times.exclude_after;
        /// Time in milliseconds within which a majority of the voters must store a change to the cluster. If
        /// they do not, a new controller is elected. Raise it if the voters have slow disks.
        consensus_timeout_ms: 500 to 600_000 => times.consensus_timeout;
    }
}

// The values of the table below match the checks.
const _: () = assert!(WEIGHT_MAX == 8);
const _: () = assert!(VOTERS_MAX == 7);
const _: () = assert!(SEEDS_MAX == 32);
const _: () = assert!(ZONE_BYTES_MAX == 63);
const _: () = assert!(CLUSTER_NAME_BYTES_MAX == 63);

impl ClusterFile {
    pub(super) fn apply(self, source: Source<'_>, settings: &mut ClusterSettings) -> Result<(), ConfigError> {
        self.apply_numbers(source, settings)?;
        settings.times.derive_from_heartbeat_and_lease();
        let initial_voters = self.initial_voters.unwrap_or_default();
        let join = self.join.unwrap_or_default();
        for (key, addresses) in [
            ("cluster.initial_voters", initial_voters.as_slice()),
            ("cluster.join", join.as_slice()),
            ("cluster.advertise", self.advertise.as_slice()),
            ("cluster.advertise_clients", self.advertise_clients.as_slice()),
        ] {
            addresses.iter().try_for_each(|address| host_and_port(source, key, address))?;
        }
        settings.listen = self.listen.map(|Address(listen)| listen).or(settings.listen);
        settings.advertise = self.advertise.or_else(|| settings.listen.map(|listen| listen.to_string()));
        settings.advertise_clients = self.advertise_clients;
        settings.announce_nodes = self.announce_nodes.unwrap_or_default();
        settings.name = self.name;
        settings.zone = self.zone.unwrap_or_default();
        if settings.zone.len() > ZONE_BYTES_MAX || settings.zone.contains(char::is_control) {
            let detail = format!(
                "cluster.zone: choose a name of at most {ZONE_BYTES_MAX} bytes, without control characters"
            );
            return Err(source.invalid("cluster.zone", detail));
        }
        settings.cluster_name = self.cluster_name.unwrap_or_default();
        if settings.cluster_name.len() > CLUSTER_NAME_BYTES_MAX {
            let detail =
                format!("cluster.cluster_name: choose a name of at most {CLUSTER_NAME_BYTES_MAX} bytes");
            return Err(source.invalid("cluster.cluster_name", detail));
        }
        settings.exits_when_drained = self.exit_when_drained.unwrap_or(true);
        settings.initial_voters = initial_voters;
        settings.join = join;
        settings.tls = self.tls;
        Ok(())
    }
}

fn host_and_port(source: Source<'_>, key: &str, address: &str) -> Result<(), ConfigError> {
    let fits = address.len() <= multibeam_wire::limits::ADDRESS_BYTES_MAX;
    let good =
        address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if fits && good {
        return Ok(());
    }
    let detail = format!("{key}: {address:?} is not an address; expected HOST:PORT, such as 10.0.0.1:7500");
    Err(source.invalid(key, detail))
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::parse;
    use super::*;

    #[test]
    fn links_without_tls_stay_on_this_machine() {
        let mut settings =
            ClusterSettings { listen: Some("127.0.0.1:1".parse().unwrap()), ..ClusterSettings::default() };
        let dials = |settings: &ClusterSettings| {
            ["127.0.0.9:1", "[::1]:1", "localhost:1", "10.0.0.1:1", "[2001:db8::1]:1", "node-2:1", "127.x:1"]
                .map(|address| settings.may_dial(address))
        };
        assert_eq!(dials(&settings), [true, true, true, false, false, false, false]);
        let path = PathBuf::new;
        settings.tls = Some(LinkTlsFiles { ca: path(), certificate: path(), key: path() });
        assert_eq!(dials(&settings), [true; 7]);
        // Simulated nodes, which have a network of their own.
        settings = ClusterSettings { listen: Some("0.0.0.0:1".parse().unwrap()), ..settings };
        settings.tls = None;
        assert_eq!(dials(&settings), [true; 7]);
    }

    #[test]
    fn address_that_no_node_can_dial_is_not_advertised() {
        let check = |addresses: &str| {
            let tls = "[cluster.tls]\nca = \"ca\"\ncertificate = \"certificate\"\nkey = \"key\"\n";
            parse(&format!("[cluster]\n{addresses}\n{tls}")).unwrap().cluster.check()
        };
        for addresses in [
            "listen = '0.0.0.0:7500'",
            "listen = '[::]:7500'",
            "listen = '10.0.0.1:0'",
            "listen = '10.0.0.1:7500'\nadvertise = '0.0.0.0:7500'",
        ] {
            let error = check(addresses).expect_err(addresses).to_string();
            assert!(error.contains("set advertise in [cluster]"), "{error}");
        }
        check("listen = '10.0.0.1:7500'").unwrap();
        check("listen = '0.0.0.0:7500'\nadvertise = 'node-1:7500'").unwrap();
    }

    #[test]
    fn number_of_initial_voters_is_odd_and_at_most_seven() {
        for (voters, good) in
            [(0, true), (1, true), (2, false), (3, true), (6, false), (7, true), (8, false), (9, false)]
        {
            let addresses: Vec<String> = (0..voters).map(|port| format!("\"127.0.0.1:{port}\"")).collect();
            let addresses = addresses.join(", ");
            let file = format!("[cluster]\nlisten = \"127.0.0.1:1\"\ninitial_voters = [{addresses}]\n");
            let checked = parse(&file).unwrap().check();
            assert_eq!(checked.is_ok(), good, "{voters}: {checked:?}");
            if let Err(error) = checked {
                let error = error.to_string();
                assert!(
                    error.contains(&format!("initial_voters in [cluster] has {voters} addresses")),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn each_numeric_setting_is_applied_and_has_a_range() {
        let default = parse("").unwrap().cluster;
        for setting in cluster_settings() {
            let Some((low, high)) = setting.values.split_once(" to ") else { continue };
            let parsed = |value: u64| parse(&format!("[cluster]\n{} = {value}\n", setting.key));
            let low: u64 = low.parse().unwrap();
            let high: u64 = high.parse().unwrap();
            let inside: u64 = setting.default.parse().unwrap();
            assert!((low..=high).contains(&inside), "{setting:?}");
            assert_eq!(format!("{:?}", parsed(inside).unwrap().cluster), format!("{default:?}"));
            for value in [low, high].into_iter().filter(|value| *value != inside) {
                assert_ne!(
                    format!("{:?}", parsed(value).unwrap().cluster),
                    format!("{default:?}"),
                    "{setting:?}"
                );
            }
            for value in low.checked_sub(1).into_iter().chain([high + 1]) {
                let error = parsed(value).unwrap_err();
                let range = format!("{} = {value} is out of range; choose {low} to {high}", setting.key);
                assert!(error.contains(&range), "{error}");
            }
        }
    }
}
