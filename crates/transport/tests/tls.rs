//! TLS of one connection: certificates, memory, and input that a correct client does not send.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use multibeam_transport::client::{self, Client, PEM};
use multibeam_transport::tls::{Certificate, CertificateError, Resumption, Tickets, server_config};
use multibeam_transport::{Decoded, Kind, Output, Settings, Transport};
use multibeam_wire::CloseCode;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use rustls::ConnectionTrafficSecrets;
use rustls::time_provider::DefaultTimeProvider;
use std::sync::Arc;
use std::time::Duration;

struct Server {
    settings: Settings,
    bytes: Vec<u8>,
    scratch: Vec<u8>,
}

impl Server {
    fn new() -> Self {
        let tickets = Resumption::Tickets(Arc::new(Tickets::new(Duration::from_secs(60), [])));
        let tls = Some(server_config(client::certificate(), tickets, Arc::new(DefaultTimeProvider)));
        let (bytes, scratch) = (Vec::with_capacity(1 << 20), Vec::with_capacity(1 << 20));
        Self { settings: Settings { tls, ..Settings::default() }, bytes, scratch }
    }

    fn decode(&mut self, transport: &mut Transport, input: &mut [u8]) -> Decoded {
        transport.decode(
            input,
            &self.settings,
            &mut Output { bytes: &mut self.bytes, scratch: &mut self.scratch },
        )
    }

    fn encode(&mut self, transport: &mut Transport, frames: &[u8]) {
        transport.encode(
            [frames, &[]],
            true,
            &mut Output { bytes: &mut self.bytes, scratch: &mut self.scratch },
        );
    }

    /// Moves bytes until both sides are silent.
    fn exchange(&mut self, transport: &mut Transport, client: &mut Client) {
        while !client.output.is_empty() {
            assert_eq!(self.decode(transport, &mut std::mem::take(&mut client.output)).end, None);
            client.receive(self.bytes.drain(..).as_slice(), &mut Vec::new()).unwrap();
        }
    }
}

fn new_client() -> Client {
    let mut config = client::config(Arc::new(DefaultTimeProvider));
    config.enable_secret_extraction = true;
    Client::new(Some(Arc::new(config)), false)
}

#[test]
fn idle_connection_takes_under_4_kb_also_after_a_burst() {
    let mut server = Server::new();
    let (mut transport, mut client) = (Transport::new(Kind::Tls, &server.settings), new_client());
    client.send(&vec![b'M'; 64 << 10], 0);
    server.exchange(&mut transport, &mut client);
    server.encode(&mut transport, &vec![7; 64 << 10]);
    let freed = -allocation_counter::measure(|| drop(transport)).bytes_current;
    assert!((1_000..4_000).contains(&freed), "{freed} bytes");
}

/// rustls would look for the first part of the message in the input of the next send, which has none.
#[test]
fn incomplete_handshake_message_after_the_handshake_ends_the_connection() {
    let mut server = Server::new();
    let (mut transport, mut client) = (Transport::new(Kind::Tls, &server.settings), new_client());
    server.exchange(&mut transport, &mut client);
    let (number, secrets) = client.tls.unwrap().dangerous_extract_secrets().unwrap().tx;
    let ConnectionTrafficSecrets::Aes256Gcm { key, iv } = secrets else { panic!("another cipher suite") };
    // Half of the header of a KeyUpdate, and the content type of handshakes.
    let (header, mut sealed) = ([0x17, 3, 3, 0, 19], vec![24, 0, 0x16]);
    let nonce = Nonce::assume_unique_for_key(iv.as_ref().try_into().unwrap());
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).unwrap());
    key.seal_in_place_append_tag(nonce, Aad::from(header), &mut sealed).unwrap();
    let end = server.decode(&mut transport, &mut [&header[..], &sealed].concat()).end;
    server.encode(&mut transport, b"MB");
    assert_eq!(number, 0);
    let end = end.expect("the connection has ended");
    assert_eq!(end.code, CloseCode::BadTls);
    assert!(end.detail.contains("incomplete"), "{}", end.detail);
}

#[test]
fn client_hello_may_come_in_several_records() {
    let mut server = Server::new();
    let mut config = client::config(Arc::new(DefaultTimeProvider));
    config.max_fragment_size = Some(64);
    let (mut transport, mut client) =
        (Transport::new(Kind::Tls, &server.settings), Client::new(Some(config.into()), false));
    let mut held = Vec::new();
    for byte in std::mem::take(&mut client.output) {
        held.push(byte);
        let decoded = server.decode(&mut transport, &mut held);
        held.truncate(decoded.held);
    }
    client.receive(&server.bytes, &mut Vec::new()).unwrap();
    assert!(client.is_open());
    assert!(held.is_empty());
}

/// Years from 2050 on have another encoding.
#[test]
fn validity_is_read_from_the_certificate() {
    for year in [2031, 2051] {
        let (mut params, key) =
            (CertificateParams::new(["node".to_owned()]).unwrap(), KeyPair::generate().unwrap());
        params.not_after = date_time_ymd(year, 2, 3);
        let pem = params.self_signed(&key).unwrap().pem();
        let certificate = Certificate::from_pem(pem.as_bytes(), key.serialize_pem().as_bytes()).unwrap();
        assert_eq!(certificate.validity().until, params.not_after.unix_timestamp());
    }
}

#[test]
fn unusable_certificate_or_key_is_named() {
    let other = KeyPair::generate().unwrap().serialize_pem();
    for (certificate, key, error) in [
        (&PEM[1], &PEM[1], CertificateError::Certificate),
        (&PEM[0], &PEM[0], CertificateError::Key),
        (&PEM[0], &other, CertificateError::Pair),
    ] {
        assert_eq!(Certificate::from_pem(certificate.as_bytes(), key.as_bytes()).unwrap_err(), error);
    }
}
