//! Tests the replacement of the files of links while a node runs, and the warnings before certificates
//! expire.

use crate::certificates::{Cluster, ManualClock, NOW, YEAR};
use multibeam_node::config::{LinkTlsFiles, NodeConfig};
use multibeam_node::control::certificates::{Certificates, Purpose};
use multibeam_node::peer::link_tls::LinkTls;
use multibeam_node::peer::link_tls::authority::Validity;
use rustls::pki_types::UnixTime;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const DAY: u64 = 86_400;

/// A node whose certificate comes from files.
struct Node {
    files: LinkTlsFiles,
    config: NodeConfig,
    certificates: Certificates,
    clock: Arc<ManualClock>,
}

fn validity(from: u64, until: u64) -> Validity {
    let time = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    Validity { from: time(from), until: time(until) }
}

fn issue(cluster: &Cluster, files: &LinkTlsFiles, from: u64, until: u64) {
    let issued = cluster.authority.issue(&["node-a".to_owned()], validity(from, until)).unwrap();
    fs::write(&files.certificate, issued.certificate).unwrap();
    fs::write(&files.key, issued.key).unwrap();
}

impl Node {
    fn new(test: &str, cluster: &Cluster, days: u64) -> Self {
        let folder: PathBuf = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("renewal-{test}"));
        fs::create_dir_all(&folder).unwrap();
        let [ca, certificate, key] = ["ca.pem", "node.pem", "node.key"].map(|name| folder.join(name));
        let files = LinkTlsFiles { ca, certificate, key };
        fs::write(&files.ca, &cluster.ca).unwrap();
        issue(cluster, &files, NOW, NOW + days * DAY);
        let clock = ManualClock::at(NOW);
        let mut config = NodeConfig::with_data_dir(folder);
        config.cluster.tls = Some(files.clone());
        Self { certificates: Certificates::load(&config, clock.clone()).unwrap(), files, config, clock }
    }

    fn reload(&mut self) -> Result<(), String> {
        self.certificates = self.certificates.reloaded(&self.config);
        self.certificates.errors().find_map(|(_, error)| error.cloned()).map_or(Ok(()), Err)
    }

    /// Whether this node can dial the peer, and whether the peer can dial it.
    async fn links_with(&self, peer: &LinkTls) -> [bool; 2] {
        let works = async |dialler: &LinkTls, host, acceptor: &LinkTls| {
            let (near, far) = tokio::io::duplex(64 * 1024);
            let (dialled, accepted) = tokio::join!(dialler.dial(near, host), acceptor.accept(far));
            dialled.is_ok() && accepted.is_ok()
        };
        let tls = self.certificates.links().unwrap();
        [works(tls, "node-b", peer).await, works(peer, "node-a", tls).await]
    }

    /// The first sentence of each warning.
    fn warnings_on_day(&self, day: u64) -> Vec<String> {
        self.clock.set(NOW + day * DAY + 1);
        self.certificates
            .warnings()
            .iter()
            .map(|warning| warning.split(". ").next().unwrap().to_owned())
            .collect()
    }
}

#[tokio::test]
async fn renewed_certificate_is_used_once_it_is_valid() {
    let cluster = Cluster::new();
    let mut node = Node::new("renewed", &cluster, 1);
    let peer = cluster.node(&["node-b"]);
    peer.clock.set(NOW + 2 * DAY);
    assert_eq!(node.links_with(&peer.tls).await, [false; 2]);
    issue(&cluster, &node.files, NOW + 60, NOW + YEAR);
    assert!(node.reload().is_err());
    node.clock.set(NOW + 60);
    node.reload().unwrap();
    assert_eq!(node.links_with(&peer.tls).await, [true; 2]);
}

#[tokio::test]
async fn unusable_files_are_reported_and_the_last_ones_stay() {
    let cluster = Cluster::new();
    let mut node = Node::new("unusable", &cluster, 90);
    let peer = cluster.node(&["node-b"]);
    let LinkTlsFiles { ca, certificate, key } = &node.files.clone();
    let other = Cluster::new();
    for (path, content, reason) in [
        (key, &*peer.key, "must be a pair"),
        (certificate, &peer.certificate[..200], "cut short"),
        (ca, "", "holds no certificate"),
        (ca, &other.ca, "was not issued by the CA"),
    ] {
        let before = fs::read(path).unwrap();
        fs::write(path, content).unwrap();
        assert!(node.reload().unwrap_err().contains(reason), "{reason}");
        let warnings = node.certificates.warnings();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains(reason), "{warnings:?}");
        assert_eq!(node.links_with(&peer.tls).await, [true; 2]);
        fs::write(path, before).unwrap();
        node.reload().unwrap();
        assert_eq!(node.certificates.warnings(), [""; 0]);
    }
}

#[tokio::test]
async fn ca_is_added_and_removed_without_a_restart() {
    let old = Cluster::new();
    let new = Cluster::new();
    let both = Cluster::trusting(&[&old, &new]);
    let mut node = Node::new("ca", &old, 90);
    let peer = new.node_of("node-b", &both);
    for (ca, works) in [(&old.ca, false), (&both, true), (&old.ca, false)] {
        fs::write(&node.files.ca, ca).unwrap();
        node.reload().unwrap();
        assert_eq!(node.links_with(&peer).await, [works; 2]);
    }
}

#[test]
fn warnings_begin_30_days_or_a_quarter_of_the_validity_before_the_end() {
    let cluster = Cluster::new();
    let short = Node::new("short", &cluster, 8);
    assert_eq!(short.warnings_on_day(5), [""; 0]);
    assert_eq!(short.warnings_on_day(6), ["The certificate for links expires within 2 days"]);
    assert_eq!(short.warnings_on_day(8), ["The certificate for links has expired"]);
    let long = Node::new("long", &cluster, 800);
    assert_eq!(long.warnings_on_day(334), [""; 0]);
    assert_eq!(long.warnings_on_day(335), ["The CA certificate for links expires within 30 days"]);
}

#[test]
fn only_the_ca_that_has_issued_the_certificate_counts() {
    let cluster = Cluster::new();
    let other = Cluster::new();
    let mut node = Node::new("issuer", &cluster, 90);
    let [ending, lasting] =
        [1, 900].map(|days| other.authority.certificate(validity(NOW, NOW + days * DAY)).unwrap());
    fs::write(&node.files.ca, format!("{ending}{}{lasting}", cluster.ca)).unwrap();
    node.reload().unwrap();
    let expiries = node.certificates.expiries();
    let days: Vec<_> = expiries.iter().map(|expiry| (expiry.purpose, expiry.left_seconds / 86_400)).collect();
    assert_eq!(days, [(Purpose::Links, 90), (Purpose::LinkCa, 365)]);
}
