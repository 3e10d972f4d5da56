//! Where the nodes of a cluster on this machine are: their ports, configurations, data and logs.
//!
//! ```text
//!  DIR/node-1.toml   clients P, links P + 1, admin P + 80
//!  DIR/node-1.log    what it prints
//!  DIR/node-1/       its data
//!  DIR/node-2…       each port 10 higher; after eight nodes they continue after the admin ports
//! ```
//!
//! With a [`Network`], each node has a host of its own and all have the same ports. Then a node can be cut
//! off.

use super::super::admin_client::{Answer, Question, block_on, request};
use super::super::cluster::issue_certificates;
use super::network::Network;
use crate::terminal::note;
use anyhow::{Context as _, Result, anyhow, bail};
use multibeam_cluster::ClusterConfig;
use multibeam_node::linux::os::DataDir;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Allowed numbers of nodes. All nodes vote, and an even number tolerates no more failures than one fewer.
pub const NODES: [u16; 3] = [1, 3, 5];

/// Distance between the ports of two nodes.
const PORTS_APART: u16 = 10;
/// Offsets from the client port. With base port 7400 the first node has the default ports of all commands.
const LINKS: u16 = 1;
const ADMIN: u16 = 80;

/// Range for the client port of the first node: above the privileged ports, and low enough for five nodes.
pub const BASE_PORTS: RangeInclusive<i64> = 1024..=65_000;

const _: () =
    assert!(*BASE_PORTS.end() + (offset(NODES[NODES.len() - 1] - 1) + ADMIN) as i64 <= u16::MAX as i64);

/// Distance of a node's client port from that of the first node.
const fn offset(index: u16) -> u16 {
    let packed = index * PORTS_APART;
    packed + packed / ADMIN * ADMIN
}

/// Number of shards where it does not matter: more than one, but few threads in total.
pub const FEW_SHARDS: usize = 2;

/// The end of a configuration that moves all classes to memory, and changes nothing else.
pub const IN_MEMORY: &str = "\n[[class]]\npattern = 'user.{id}.msg'\nstorage = 'memory'\n\n\
                             [[class]]\npattern = '$.{key}.>'\nstorage = 'memory'\n\n\
                             [[class]]\npattern = '>'\nstorage = 'memory'\n";

/// The host of clients, if nodes have hosts of their own.
const CLIENTS_HOST: &str = "user";

/// Names of the bridges, each of which forms a network between the hosts.
pub const LINKS_BRIDGE: &str = "links";
const CLIENTS_BRIDGE: &str = "clients";
const LINKS_NET: u8 = 0;
const CLIENTS_NET: u8 = 1;

/// Ports of nodes that have hosts of their own.
const CLIENTS_PORT: u16 = 7400;
const LINKS_PORT: u16 = 7401;

/// An address in the range that is reserved for benchmarks.
const fn address(network: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, network, host)
}

/// Time for a node of this machine to answer.
const ANSWER_MAX: Duration = Duration::from_secs(15);

/// First line of a configuration that may be overwritten.
const FIRST_LINE: &str = "# Written by 'multibeam dev' whenever it starts; changes are lost.";

/// Ports and files of one node.
#[derive(Clone, Debug)]
pub struct Place {
    pub name: String,
    pub clients: SocketAddr,
    pub links: SocketAddr,
    pub admin: SocketAddr,
    pub config: PathBuf,
    pub log: PathBuf,
    pub data_dir: PathBuf,
    /// The executable of the node.
    pub program: PathBuf,
}

/// Ports and files of all nodes.
#[derive(Debug)]
pub struct Layout {
    pub folder: PathBuf,
    pub places: Vec<Place>,
    /// Number of nodes that bootstrap the cluster, if others join later.
    initial: Option<usize>,
    /// Event loops of each node.
    shards: usize,
    /// Further lines of each configuration, for the section `[cluster]` and later ones.
    more: String,
    /// The user's own settings, which come before the section `[cluster]`.
    own: String,
    /// Whether the built-in classes that are on disk by default are in memory.
    is_in_memory: bool,
    /// Whether clients are told the addresses of the nodes.
    announces_nodes: bool,
    /// If set, each node runs on its own host in this network, and the clients on another one.
    pub network: Option<Network>,
    /// The folder is temporary.
    is_temporary: AtomicBool,
}

impl Layout {
    /// Writes the configurations. `folder` is kept; `None` makes a temporary one.
    pub fn prepare(nodes: u16, shards: usize, base_port: u16, folder: Option<&Path>) -> Result<Self> {
        let path = match folder {
            Some(folder) => folder.to_owned(),
            // Only `tidy` deletes it, because it has to outlive this process if a node still runs or an error
            // names its logs.
            None => {
                let created = tempfile::Builder::new().prefix("multibeam-dev-").tempdir();
                created.map_err(|error| unusable_folder(&std::env::temp_dir(), &error))?.keep()
            }
        };
        let unusable = |error| unusable_folder(&path, &error);
        fs::create_dir_all(&path).map_err(unusable)?;
        let absolute = path.canonicalize().map_err(unusable)?;
        let program = std::env::current_exe().context("can't find this program")?;
        let places = (0..nodes).map(|index| Place::new(&absolute, &program, base_port, index)).collect();
        let is_temporary = AtomicBool::new(folder.is_none());
        let layout = Self {
            folder: absolute,
            places,
            initial: None,
            shards,
            more: String::new(),
            own: String::new(),
            is_in_memory: false,
            announces_nodes: true,
            network: None,
            is_temporary,
        };
        layout.write_all()?;
        Ok(layout)
    }

    /// Bootstraps the cluster with only the first nodes, and the default number of voters. The others join
    /// when they are started.
    ///
    /// # Errors
    /// The files can't be written.
    pub fn beginning_with(mut self, nodes: usize) -> Result<Self> {
        self.initial = Some(nodes);
        self.write_all()?;
        Ok(self)
    }

    /// The nodes that bootstrap the cluster.
    #[must_use]
    pub fn initial(&self) -> &[Place] {
        &self.places[..self.initial.unwrap_or(self.places.len())]
    }

    /// Gives each node a host of its own. `more`: further lines of the configurations, for the section
    /// `[cluster]` and later ones.
    ///
    /// # Errors
    /// The system does not allow it, or the files can't be written.
    pub fn on_hosts(mut self, more: &str) -> Result<Self> {
        let mut network = Network::new(&[LINKS_BRIDGE, CLIENTS_BRIDGE])?;
        network.host(CLIENTS_HOST)?;
        network.plug(CLIENTS_HOST, CLIENTS_BRIDGE, &address(CLIENTS_NET, 100).to_string())?;
        let mut certificates = Vec::new();
        for (index, place) in (1..).zip(&mut self.places) {
            let links = address(LINKS_NET, index);
            let clients = address(CLIENTS_NET, index);
            network.host(&place.name)?;
            network.plug(&place.name, LINKS_BRIDGE, &links.to_string())?;
            network.plug(&place.name, CLIENTS_BRIDGE, &clients.to_string())?;
            place.links = SocketAddr::from((links, LINKS_PORT));
            place.clients = SocketAddr::from((clients, CLIENTS_PORT));
            certificates.push(vec![place.name.clone(), links.to_string()]);
        }
        // Links between hosts need certificates.
        issue_certificates(&self.folder.join("certificates"), certificates)?;
        self.network = Some(network);
        self.with_settings(more)
    }

    /// Adds lines to the configurations, for the section `[cluster]` and later ones.
    ///
    /// # Errors
    /// The files can't be written.
    pub fn with_settings(mut self, more: &str) -> Result<Self> {
        more.clone_into(&mut self.more);
        self.write_all()?;
        Ok(self)
    }

    /// Adds the text of a configuration file that sets no addresses, no directory and nothing in the section
    /// `[cluster]`.
    ///
    /// # Errors
    /// The files can't be written.
    pub fn with_own_settings(mut self, text: String) -> Result<Self> {
        self.own = text;
        self.write_all()?;
        Ok(self)
    }

    /// Keeps the built-in classes in memory, see [`IN_MEMORY`].
    ///
    /// # Errors
    /// The files can't be written.
    pub fn in_memory(mut self) -> Result<Self> {
        self.is_in_memory = true;
        self.write_all()?;
        Ok(self)
    }

    /// Keeps the addresses of the nodes from the clients, which would otherwise bypass a proxy.
    ///
    /// # Errors
    /// The files can't be written.
    pub fn behind_proxy(mut self) -> Result<Self> {
        self.announces_nodes = false;
        self.write_all()?;
        Ok(self)
    }

    fn write_all(&self) -> Result<()> {
        self.places.iter().try_for_each(|place| self.write(place))
    }

    /// Runs a function on the host of the clients.
    pub fn on_clients<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match &self.network {
            Some(network) => network.on(CLIENTS_HOST, work),
            None => work(),
        }
    }

    /// Sends a request to the admin server of a node.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn ask(&self, place: &Place, question: &Question) -> Result<Answer> {
        let Some(network) = &self.network else {
            return request(place.admin, None, ANSWER_MAX, question).await;
        };
        network.on(&place.name, || block_on(request(place.admin, None, ANSWER_MAX, question)))
    }

    fn write(&self, place: &Place) -> Result<()> {
        let path = &place.config;
        if fs::read_to_string(path).is_ok_and(|text| !text.starts_with(FIRST_LINE)) {
            bail!(
                "{} exists and was not written by 'multibeam dev': choose another folder with --data-dir",
                path.display()
            );
        }
        let failed = |error| anyhow!("can't write {}: {error}", path.display());
        fs::write(path, self.config(place)?).map_err(failed)
    }

    /// The configuration file of a node.
    fn config(&self, place: &Place) -> Result<String> {
        let Place { name, clients, links, admin, data_dir, .. } = place;
        let path = data_dir.to_str().with_context(|| {
            format!(
                "{} is not valid UTF-8, which a configuration needs: choose another --data-dir",
                data_dir.display()
            )
        })?;
        // A JSON string is also a valid TOML string.
        let path = serde_json::Value::from(path);
        let voters: Vec<String> = self.initial().iter().map(|place| format!("\"{}\"", place.links)).collect();
        let is_initial = self.initial().iter().any(|initial| initial.name == *name);
        let key = if is_initial { "initial_voters" } else { "join" };
        let target = self.initial.map_or(voters.len(), |_| ClusterConfig::default().voters);
        Ok(format!(
            "{FIRST_LINE}\n\
             listen = \"{clients}\"\n\
             admin = \"{admin}\"\n\
             shards = {}\n\
             data_dir = {path}\n\
             {}\n\
             [cluster]\n\
             listen = \"{links}\"\n\
             name = \"{name}\"\n\
             {key} = [{}]\n\
             voters = {target}\n\
             announce_nodes = {}\n\
             {}{}{}",
            self.shards,
            self.own,
            voters.join(", "),
            self.announces_nodes,
            self.more,
            self.tls(name),
            if self.is_in_memory { IN_MEMORY } else { "" }
        ))
    }

    fn tls(&self, name: &str) -> String {
        if self.network.is_none() {
            return String::new();
        }
        let file = |file: &str| {
            let path = self.folder.join("certificates").join(file);
            serde_json::Value::from(path.to_string_lossy())
        };
        let ca = file("ca.pem");
        let certificate = file(&format!("{name}.pem"));
        let key = file(&format!("{name}.key"));
        format!("\n[cluster.tls]\nca = {ca}\ncertificate = {certificate}\nkey = {key}\n")
    }

    /// Keeps the folder, because an error names its logs.
    pub fn keep(&self) {
        self.is_temporary.store(false, Ordering::Relaxed);
    }

    /// Deletes a temporary folder, unless a node from elsewhere uses it.
    pub fn tidy(&self) {
        if !self.is_temporary.load(Ordering::Relaxed) {
            return;
        }
        let used = self.places.iter().find(|place| DataDir::open(&place.data_dir).is_err());
        match used {
            Some(place) => {
                note!("{} is still running, so {} was not deleted", place.name, self.folder.display())
            }
            None => drop(fs::remove_dir_all(&self.folder)),
        }
    }
}

fn unusable_folder(path: &Path, error: &std::io::Error) -> anyhow::Error {
    anyhow!("can't use the folder {}: {error}; choose another with --data-dir", path.display())
}

impl Place {
    fn new(folder: &Path, program: &Path, base_port: u16, index: u16) -> Self {
        let name = format!("node-{}", index + 1);
        let at = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, base_port + offset(index) + port));
        Self {
            clients: at(0),
            links: at(LINKS),
            admin: at(ADMIN),
            config: folder.join(format!("{name}.toml")),
            log: folder.join(format!("{name}.log")),
            data_dir: folder.join(&name),
            program: program.to_owned(),
            name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_node::config::{ADMIN_DEFAULT, LISTEN_DEFAULT, NodeConfig, Overrides};
    use std::collections::BTreeSet;

    #[test]
    fn five_nodes_have_distinct_ports_and_valid_configurations() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("cluster");
        let layout = Layout::prepare(5, FEW_SHARDS, 7400, Some(&folder)).unwrap();
        let ports: BTreeSet<SocketAddr> =
            layout.places.iter().flat_map(|place| [place.clients, place.links, place.admin]).collect();
        let folders: BTreeSet<&PathBuf> = layout.places.iter().map(|place| &place.data_dir).collect();
        assert_eq!((ports.len(), folders.len()), (15, 5));
        assert_eq!((layout.places[0].clients, layout.places[0].admin), (LISTEN_DEFAULT, ADMIN_DEFAULT));
        for place in &layout.places {
            let config = NodeConfig::load(Some(&place.config), Overrides::default(), |_| None).unwrap();
            assert_eq!((config.listen, config.admin), (place.clients, place.admin));
            assert_eq!(config.data_dir, place.data_dir);
            assert_eq!(config.cluster.listen, Some(place.links));
            assert_eq!((config.cluster.initial_voters.len(), config.cluster.times.voters), (5, 5));
        }
        layout.tidy();
        assert!(folder.exists(), "a folder that was given stays");
    }

    #[test]
    fn nodes_that_join_later_have_distinct_ports_and_name_the_first_ones() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("cluster");
        let layout = Layout::prepare(20, FEW_SHARDS, 7400, Some(&folder)).unwrap().beginning_with(1).unwrap();
        let ports: BTreeSet<SocketAddr> =
            layout.places.iter().flat_map(|place| [place.clients, place.links, place.admin]).collect();
        assert_eq!(ports.len(), 60);
        let last = NodeConfig::load(Some(&layout.places[19].config), Overrides::default(), |_| None).unwrap();
        assert_eq!((last.cluster.join, last.cluster.times.voters), (vec!["127.0.0.1:7401".to_owned()], 3));
    }

    #[test]
    fn foreign_configuration_is_not_overwritten() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("cluster");
        Layout::prepare(1, FEW_SHARDS, 7400, Some(&folder)).unwrap();
        Layout::prepare(1, FEW_SHARDS, 7500, Some(&folder)).unwrap();
        let path = folder.join("node-1.toml");
        fs::write(&path, "shards = 3\n").unwrap();
        let error = Layout::prepare(1, FEW_SHARDS, 7400, Some(&folder)).unwrap_err().to_string();
        assert!(error.contains("node-1.toml"), "{error}");
        assert!(error.contains("--data-dir"), "{error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "shards = 3\n");
    }

    #[test]
    fn temporary_folder_is_deleted() {
        let layout = Layout::prepare(1, FEW_SHARDS, 7400, None).unwrap();
        let used = DataDir::open(&layout.places[0].data_dir).unwrap();
        layout.tidy();
        assert!(layout.folder.exists(), "a node uses it");
        drop(used);
        layout.tidy();
        assert!(!layout.folder.exists());
    }

    #[test]
    fn folder_named_by_an_error_is_kept() {
        let layout = Layout::prepare(1, FEW_SHARDS, 7400, None).unwrap();
        layout.keep();
        layout.tidy();
        assert!(layout.folder.exists());
        fs::remove_dir_all(&layout.folder).unwrap();
    }
}
