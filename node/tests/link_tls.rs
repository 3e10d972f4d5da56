//! Tests the TLS handshake of links over in-memory streams: which peers are accepted, and the errors for the
//! others.

use crate::certificates::{Cluster, ManualClock, NOW, YEAR};
use multibeam_node::config::LinkTlsFiles;
use multibeam_node::peer::link_tls::{HandshakeFailure, LINK_ALPN, LinkTls, LinkTlsError, LinkTlsFile};
use multibeam_transport::tls::crypto_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, HandshakeKind, RootCertStore, ServerConfig};
use std::assert_matches;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy_bidirectional, duplex};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// Buffer of a stream, larger than a handshake.
const ROOM: usize = 64 * 1024;
/// Smallest buffer with which rustls does not deadlock: the dialler's first reply has 6 bytes, and neither
/// end reads before it has sent everything.
const ROOM_LEAST: usize = 6;

type Stream = TlsStream<DuplexStream>;
type Ends = (Result<Stream, LinkTlsError>, Result<Stream, LinkTlsError>);

/// Connects `dialler` to `acceptor` under the name `host`.
async fn handshake(dialler: &LinkTls, host: &str, acceptor: &LinkTls) -> Ends {
    let (near, far) = duplex(ROOM);
    tokio::join!(dialler.dial(near, host), acceptor.accept(far))
}

fn failure(error: LinkTlsError) -> HandshakeFailure {
    let text = error.to_string();
    assert!(text.starts_with("no link with the "), "no advice in {text:?}");
    assert!(text.contains("; "), "no advice in {text:?}");
    match error {
        LinkTlsError::Handshake { failure, .. } => failure,
        LinkTlsError::Unreadable { .. }
        | LinkTlsError::Unusable { .. }
        | LinkTlsError::Host(_)
        | LinkTlsError::Local(_) => panic!("{text}"),
    }
}

/// Checks the kind of a failed handshake.
macro_rules! assert_failure {
    ($end:expr, $pattern:pat) => {
        let shown = failure($end.unwrap_err());
        assert_matches!(shown, $pattern);
    };
}

/// The failure that the dialler sees when it reads after the handshake.
async fn refusal(dialled: Result<Stream, LinkTlsError>) -> HandshakeFailure {
    let error = dialled.unwrap().read(&mut [0]).await.unwrap_err();
    failure(LinkTlsError::of_stream("the node at node-b", &error).unwrap())
}

/// Sends a byte in each direction, so that the dialler also reads the session tickets.
async fn talk(dialled: &mut Stream, accepted: &mut Stream) {
    dialled.write_all(b"x").await.unwrap();
    dialled.flush().await.unwrap();
    assert_eq!(accepted.read_u8().await.unwrap(), b'x');
    accepted.write_all(b"y").await.unwrap();
    accepted.flush().await.unwrap();
    assert_eq!(dialled.read_u8().await.unwrap(), b'y');
}

#[tokio::test]
async fn nodes_of_one_cluster_authenticate_each_other() {
    let cluster = Cluster::new();
    let a = cluster.node(&["node-a"]);
    let b = cluster.node(&["node-b", "10.0.0.1", "fd00::1"]);
    for room in [ROOM, ROOM_LEAST] {
        for host in ["node-b", "NODE-B", "10.0.0.1", "fd00::1", "[fd00::1]"] {
            let (near, far) = duplex(room);
            // The acceptor sends session tickets at the end, so the dialler must read to make room for them.
            let dial = async {
                let mut dialled = a.tls.dial(near, host).await.unwrap();
                assert_eq!(dialled.read_u8().await.unwrap(), b'x');
                dialled
            };
            let accept = async {
                let mut accepted = b.tls.accept(far).await.unwrap();
                accepted.write_all(b"x").await.unwrap();
                accepted.flush().await.unwrap();
                accepted
            };
            let (dialled, accepted) = tokio::join!(dial, accept);
            for (end, peer) in [(&dialled, &b), (&accepted, &a)] {
                let shown = end.get_ref().1.peer_certificates().unwrap();
                assert_eq!(shown, [CertificateDer::from_pem_slice(peer.certificate.as_bytes()).unwrap()]);
                assert_eq!(end.get_ref().1.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
                assert_eq!(end.get_ref().1.alpn_protocol(), Some(LINK_ALPN));
            }
        }
    }
}

#[tokio::test]
async fn later_links_resume_the_tls_session() {
    let cluster = Cluster::new();
    let a = cluster.node(&["node-a"]);
    let b = cluster.node(&["node-b"]);
    for expected in [HandshakeKind::Full, HandshakeKind::Resumed, HandshakeKind::Resumed] {
        // A clone shares the session cache; a peer has two links.
        for dialler in [&a.tls.clone(), &a.tls] {
            let (dialled, accepted) = handshake(dialler, "node-b", &b.tls).await;
            let mut dialled = dialled.unwrap();
            let mut accepted = accepted.unwrap();
            talk(&mut dialled, &mut accepted).await;
            let first = expected == HandshakeKind::Full && std::ptr::eq(dialler, &raw const a.tls);
            let expected = if first { HandshakeKind::Resumed } else { expected };
            assert_eq!(dialled.get_ref().1.handshake_kind(), Some(expected));
            assert_eq!(accepted.get_ref().1.handshake_kind(), Some(expected));
            assert!(
                accepted.get_ref().1.peer_certificates().is_some(),
                "a resumed session has no certificates"
            );
        }
    }
    // No session exists yet in the other direction.
    let (dialled, _accepted) = handshake(&b.tls, "node-a", &a.tls).await;
    assert_eq!(dialled.unwrap().get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
}

#[tokio::test]
async fn restarted_peer_gets_a_full_handshake() {
    let cluster = Cluster::new();
    let a = cluster.node(&["node-a"]);
    let mut b = cluster.node(&["node-b"]);
    for _ in 0..2 {
        let (dialled, accepted) = handshake(&a.tls, "node-b", &b.tls).await;
        let mut dialled = dialled.unwrap();
        let mut accepted = accepted.unwrap();
        talk(&mut dialled, &mut accepted).await;
        assert_eq!(dialled.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
        b = b.again(&cluster);
    }
}

#[tokio::test]
async fn nodes_of_another_ca_are_rejected_in_both_directions() {
    let ours = Cluster::new();
    let theirs = Cluster::new();
    let a = ours.node(&["node-a"]);
    let b = theirs.node(&["node-b"]);
    let (dialled, accepted) = handshake(&a.tls, "node-b", &b.tls).await;
    assert_failure!(dialled, HandshakeFailure::OtherCa);
    assert_failure!(accepted, HandshakeFailure::RefusedOtherCa);

    // A dialler that trusts both CAs, with a certificate that the acceptor does not trust.
    let both = Cluster::trusting(&[&ours, &theirs]);
    let stranger = theirs.node_of("node-a", &both);
    let (dialled, accepted) = handshake(&stranger, "node-b", &ours.node(&["node-b"]).tls).await;
    assert_failure!(accepted, HandshakeFailure::OtherCa);
    assert!(matches!(refusal(dialled).await, HandshakeFailure::RefusedOtherCa));
}

#[tokio::test]
async fn dialler_without_certificate_is_rejected() {
    let cluster = Cluster::new();
    let b = cluster.node(&["node-b"]);
    let config = ClientConfig::builder_with_details(crypto_provider(), ManualClock::at(NOW))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots(&cluster))
        .with_no_client_auth();
    let (near, far) = duplex(ROOM);
    let accept = b.tls.accept(far);
    let (dialled, accepted) = tokio::join!(dial_as(config, &[LINK_ALPN], near), accept);
    assert_failure!(accepted, HandshakeFailure::NoCertificate);
    assert!(matches!(refusal(Ok(dialled.unwrap())).await, HandshakeFailure::RefusedCertificate(_)));
}

fn roots(cluster: &Cluster) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(cluster.ca.as_bytes()).unwrap()).unwrap();
    roots
}

async fn dial_as(
    mut config: ClientConfig,
    protocols: &[&[u8]],
    stream: DuplexStream,
) -> std::io::Result<Stream> {
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    let name = ServerName::try_from("node-b").unwrap();
    Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?.into())
}

#[tokio::test]
async fn tls_peers_without_the_link_protocol_are_rejected() {
    let cluster = Cluster::new();
    let b = cluster.node(&["node-b"]);
    let pair = || {
        let chain = vec![CertificateDer::from_pem_slice(b.certificate.as_bytes()).unwrap()];
        (chain, PrivateKeyDer::from_pem_slice(b.key.as_bytes()).unwrap())
    };
    let provider = crypto_provider();
    for protocols in [&[][..], &[&b"mb/1"[..]]] {
        let (chain, key) = pair();
        let config = ClientConfig::builder_with_details(Arc::clone(&provider), ManualClock::at(NOW))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots(&cluster))
            .with_client_auth_cert(chain, key)
            .unwrap();
        let (near, far) = duplex(ROOM);
        let (_dialled, accepted) = tokio::join!(dial_as(config, protocols, near), b.tls.accept(far));
        assert_failure!(accepted, HandshakeFailure::NoLinks);

        let (chain, key) = pair();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots(&cluster).into(), Arc::clone(&provider));
        let mut config = ServerConfig::builder_with_details(Arc::clone(&provider), ManualClock::at(NOW))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_single_cert(chain, key)
            .unwrap();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        let (near, far) = duplex(ROOM);
        let accept = TlsAcceptor::from(Arc::new(config)).accept(far);
        let (dialled, _accepted) = tokio::join!(b.tls.dial(near, "node-b"), accept);
        assert_failure!(dialled, HandshakeFailure::NoLinks);
    }
}

#[tokio::test]
async fn certificate_for_another_host_is_rejected() {
    let cluster = Cluster::new();
    let a = cluster.node(&["node-a"]);
    let b = cluster.node(&["node-b", "10.0.0.1"]);
    for host in ["node-c", "10.0.0.2", "localhost"] {
        let (dialled, accepted) = handshake(&a.tls, host, &b.tls).await;
        let error = dialled.unwrap_err();
        let text = error.to_string();
        assert!(text.contains(&format!("the node at {host}:")), "{text}");
        assert!(text.contains("a certificate for node-b, 10.0.0.1, but"), "{text}");
        assert!(matches!(failure(error), HandshakeFailure::WrongName { .. }));
        let shown = failure(accepted.unwrap_err());
        assert!(matches!(shown, HandshakeFailure::RefusedCertificate(_)));
    }
    for host in ["", "node b", "node-b:1"] {
        let error = a.tls.dial(duplex(1).0, host).await.unwrap_err();
        assert!(matches!(&error, LinkTlsError::Host(said) if said == host), "{error}");
    }
}

#[tokio::test]
async fn certificate_dates_are_checked_with_the_given_clock() {
    let cluster = Cluster::new();
    let a = cluster.node(&["node-a"]);
    let b = cluster.node(&["node-b"]);
    for (now, text) in [(NOW + 2 * YEAR, "expired on 2024-11-13"), (0, "is not valid before 2023-11-14")] {
        // Only the dialler's clock is wrong.
        a.clock.set(now);
        let (dialled, accepted) = handshake(&a.tls, "node-b", &b.tls).await;
        let error = dialled.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
        assert_failure!(accepted, HandshakeFailure::RefusedDates);
        a.clock.set(NOW);

        b.clock.set(now);
        let (dialled, accepted) = handshake(&a.tls, "node-b", &b.tls).await;
        let error = accepted.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
        assert!(matches!(refusal(dialled).await, HandshakeFailure::RefusedDates));
        b.clock.set(NOW);
    }
    let (dialled, accepted) = handshake(&a.tls, "node-b", &b.tls).await;
    assert!(dialled.is_ok());
    assert!(accepted.is_ok());
}

#[tokio::test]
async fn session_is_not_resumed_after_the_certificate_expired() {
    let cluster = Cluster::new();
    for late_end in ["dialler", "acceptor"] {
        let a = cluster.node(&["node-a"]);
        let b = cluster.node(&["node-b"]);
        // Tickets are valid for hours, the certificates only for another minute.
        for clock in [&a.clock, &b.clock] {
            clock.set(NOW + YEAR - 60);
        }
        let (dialled, accepted) = handshake(&a.tls, "node-b", &b.tls).await;
        talk(&mut dialled.unwrap(), &mut accepted.unwrap()).await;
        let late = if late_end == "dialler" { &a.clock } else { &b.clock };
        late.set(NOW + YEAR + 60);
        let (dialled, accepted) = handshake(&a.tls, "node-b", &b.tls).await;
        let (refusing, other) = if late_end == "dialler" { (dialled, accepted) } else { (accepted, dialled) };
        assert_failure!(refusing, HandshakeFailure::Expired(_));
        // In a full handshake the other end would get an alert about the dates.
        match other {
            Ok(other) => assert_eq!(other.get_ref().1.handshake_kind(), Some(HandshakeKind::Resumed)),
            Err(error) => assert!(matches!(failure(error), HandshakeFailure::Closed)),
        }
    }
}

/// A TLS 1.2 handshake record with one message.
fn old_handshake(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = |bytes: usize| u16::try_from(bytes).unwrap().to_be_bytes();
    let [high, low] = length(body.len());
    [&[22, 3, 3][..], &length(body.len() + 4), &[kind, 0, high, low], body].concat()
}

#[tokio::test]
async fn tls_1_2_is_rejected() {
    let cluster = Cluster::new();
    let node = cluster.node(&["node-b"]);
    // Version, random, no session, one cipher suite (ECDHE-ECDSA-AES128-GCM), no compression, and one
    // extension: the signature algorithms (ECDSA with SHA-256).
    let tail = [0, 0, 2, 0xc0, 0x2b, 1, 0, 0, 8, 0, 13, 0, 4, 0, 2, 4, 3];
    let random = [7; 32];
    let client_hello = old_handshake(1, &[&[3, 3][..], &random, &tail].concat());
    let server_hello = old_handshake(2, &[&[3, 3][..], &random, &[0, 0xc0, 0x2b, 0]].concat());

    let (mut near, far) = duplex(ROOM);
    near.write_all(&client_hello).await.unwrap();
    let error = node.tls.accept(far).await.unwrap_err();
    assert!(matches!(failure(error), HandshakeFailure::NoTls13));
    let mut answer = Vec::new();
    near.read_to_end(&mut answer).await.unwrap();
    assert_eq!(answer, [21, 3, 3, 0, 2, 2, 70], "alert: fatal, protocol_version");

    let (near, mut far) = duplex(ROOM);
    far.write_all(&server_hello).await.unwrap();
    let error = node.tls.dial(near, "node-b").await.unwrap_err();
    assert!(matches!(failure(error), HandshakeFailure::NoTls13));
}

#[tokio::test]
async fn peers_without_tls_are_reported() {
    let node = Cluster::new().node(&["node-b"]);
    let garbage: Vec<u8> = (0..4096_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let http = b"GET / HTTP/1.1\r\nHost: node-b\r\n\r\n";
    // A handshake record with invalid content, and a record that exceeds the maximum length.
    let inside = [22, 3, 3, 0, 4, 99, 0, 0, 0];
    let oversized = [22, 3, 3, 0xff, 0xff, 1];
    for bytes in [&garbage[..], http, &inside, &oversized, &[0; 512], &[255; 512]] {
        for dials in [true, false] {
            let (near, mut far) = duplex(ROOM);
            far.write_all(bytes).await.unwrap();
            // The stream stays open: the bytes alone must cause the error.
            let end = if dials { node.tls.dial(near, "node-b").await } else { node.tls.accept(near).await };
            let shown = failure(end.unwrap_err());
            assert_matches!(shown, HandshakeFailure::NotTls | HandshakeFailure::Other(_));
        }
    }
    let (near, mut far) = duplex(ROOM);
    far.write_all(http).await.unwrap();
    let shown = failure(node.tls.accept(near).await.unwrap_err());
    assert_matches!(shown, HandshakeFailure::NotTls);
}

#[tokio::test]
async fn peers_that_close_during_the_handshake_are_reported() {
    let node = Cluster::new().node(&["node-b"]);
    for bytes in [&[][..], &[22], &[22, 3, 3, 0, 200, 1, 0]] {
        for dials in [true, false] {
            let (near, mut far) = duplex(ROOM);
            far.write_all(bytes).await.unwrap();
            drop(far);
            let end = if dials { node.tls.dial(near, "node-b").await } else { node.tls.accept(near).await };
            let shown = failure(end.unwrap_err());
            assert!(matches!(shown, HandshakeFailure::Closed), "{bytes:?}: {shown:?}");
        }
    }
}

#[tokio::test]
async fn connection_reset_is_not_a_tls_error() {
    let error = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
    assert!(LinkTlsError::of_stream("node-b", &error).is_none());
}

/// Otherwise runs of the simulator would not be repeatable.
#[tokio::test]
async fn length_of_a_handshake_does_not_depend_on_keys() {
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..32 {
        let cluster = Cluster::new();
        let a = cluster.node(&["node-a"]);
        let b = cluster.node(&["node-b"]);
        for _ in 0..2 {
            let (near, mut mid) = duplex(ROOM);
            let (mut other, far) = duplex(ROOM);
            let ends = async {
                let (dialled, accepted) = tokio::join!(a.tls.dial(near, "node-b"), b.tls.accept(far));
                let mut dialled = dialled.unwrap();
                let mut accepted = accepted.unwrap();
                talk(&mut dialled, &mut accepted).await;
                dialled.get_ref().1.handshake_kind().unwrap()
            };
            let (kind, moved) = tokio::join!(ends, copy_bidirectional(&mut mid, &mut other));
            seen.insert((format!("{kind:?}"), moved.unwrap()));
        }
    }
    assert_eq!(seen.len(), 2, "more than one length for full or resumed handshakes: {seen:?}");
}

#[test]
fn unusable_certificate_files_are_rejected_when_loaded() {
    let ours = Cluster::new();
    let theirs = Cluster::new();
    let a = ours.node(&["node-a"]);
    let other = theirs.node(&["node-a"]);
    let twin = ours.node(&["node-a"]);
    let ca = ours.ca.as_bytes();
    let certificate = a.certificate.as_bytes();
    let key = a.key.as_bytes();
    let damaged = a.certificate.replace("-----END", "!-----END");
    let no_certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n".as_bytes();
    for (file, ca, certificate, key, now, part) in [
        (LinkTlsFile::Ca, &b""[..], certificate, key, NOW, "holds no certificate"),
        (LinkTlsFile::Ca, a.key.as_bytes(), certificate, key, NOW, "holds no certificate"),
        (LinkTlsFile::Ca, no_certificate, certificate, key, NOW, "can't be read"),
        (LinkTlsFile::Certificate, ca, b"", key, NOW, "holds no certificate"),
        (LinkTlsFile::Certificate, ca, no_certificate, key, NOW, "can't be used for links"),
        (LinkTlsFile::Certificate, ca, damaged.as_bytes(), key, NOW, "is not valid PEM"),
        (LinkTlsFile::Certificate, ca, other.certificate.as_bytes(), key, NOW, "not issued by the CA"),
        (LinkTlsFile::Certificate, ca, ca, key, NOW, "can't be used for links"),
        (LinkTlsFile::Certificate, ca, certificate, key, NOW + 2 * YEAR, "expired on 2024-11-13"),
        (LinkTlsFile::Certificate, ca, certificate, key, 0, "is not valid before 2023-11-14"),
        (LinkTlsFile::Key, ca, certificate, certificate, NOW, "no private key"),
        (LinkTlsFile::Key, ca, certificate, twin.key.as_bytes(), NOW, "not the key of"),
        (
            LinkTlsFile::Key,
            ca,
            certificate,
            b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
            NOW,
            "can't be used",
        ),
    ] {
        let error = LinkTls::from_pem(ca, certificate, key, ManualClock::at(NOW).moved(now)).unwrap_err();
        let text = error.to_string();
        assert!(text.contains(part), "{part:?} is not in {text:?}");
        assert!(matches!(error, LinkTlsError::Unusable { file: found, .. } if found == file), "{text}");
    }
}

/// A node both dials and accepts links.
#[test]
fn certificate_needs_key_usages_for_both_directions() {
    use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, PKCS_ED25519};
    let new_key = || KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let ca_key = new_key();
    let key = new_key();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = params.self_signed(&ca_key).unwrap().pem();
    let issuer = Issuer::new(params, ca_key);
    let loaded = |uses: &[ExtendedKeyUsagePurpose]| {
        let mut params = CertificateParams::new(["node-a".to_owned()]).unwrap();
        params.extended_key_usages = uses.to_vec();
        let certificate = params.signed_by(&key, &issuer).unwrap().pem();
        let ca = ca.as_bytes();
        let certificate = certificate.as_bytes();
        let key = key.serialize_pem();
        LinkTls::from_pem(ca, certificate, key.as_bytes(), ManualClock::at(NOW))
    };
    let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    loaded(&both).unwrap();
    for one in &both {
        let text = loaded(std::slice::from_ref(one)).unwrap_err().to_string();
        assert!(text.contains("needs the extended key usages serverAuth and clientAuth"), "{text}");
    }
}

#[test]
fn errors_name_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new();
    let clock = ManualClock::at(NOW);
    let node = cluster.node(&["node-a"]);
    let path = |name: &str| dir.path().join(name);
    let files = LinkTlsFiles { ca: path("ca.pem"), certificate: path("a.pem"), key: path("a.key") };
    let good = [(&files.ca, &cluster.ca), (&files.certificate, &node.certificate), (&files.key, &node.key)];
    for (path, content) in good {
        std::fs::write(path, content).unwrap();
    }
    LinkTls::load(&files, clock.clone()).unwrap();
    for ((path, content), setting) in good.into_iter().zip(["ca", "certificate", "key"]) {
        let path_text = path.to_str().unwrap();
        std::fs::write(path, "something else").unwrap();
        let text = LinkTls::load(&files, clock.clone()).unwrap_err().to_string();
        assert!(text.contains(path_text), "{text}");
        assert!(text.contains(" in PEM form"), "{text}");
        std::fs::write(path, b"\x30\x82\x01\x00").unwrap();
        let text = LinkTls::load(&files, clock.clone()).unwrap_err().to_string();
        assert!(text.contains(path_text), "{text}");
        assert!(text.contains("line 1: this is binary data"), "{text}");
        std::fs::remove_file(path).unwrap();
        let text = LinkTls::load(&files, clock.clone()).unwrap_err().to_string();
        let expected = format!("{path_text}: No such file");
        assert!(text.contains(&expected), "{text}");
        assert!(text.contains(&format!("{setting} in [cluster.tls]")), "{text}");
        std::fs::write(path, content).unwrap();
    }
}

#[test]
fn debug_output_contains_no_keys() {
    let cluster = Cluster::new();
    let node = cluster.node(&["node-a"]);
    let text = format!("{:?} {:?}", node.tls, cluster.authority);
    assert_eq!(text, "LinkTls { .. } Authority { .. }");
}
