//! Records of one TLS connection: runs the handshake, decrypts in place, and encrypts.

use super::record_limit::asked_record_bytes;
use super::{ClientAuthorities, ClientCertificate};
use crate::Settings;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, EncryptError, InsufficientSizeError, UnbufferedStatus,
    WriteTraffic,
};
use rustls::{Error, HandshakeKind, ServerConfig};
use std::fmt;
use std::sync::Arc;

/// Input that can't be decrypted yet: a record has up to 16,645 bytes, and a ClientHello a few thousand.
pub(crate) const HELD_BYTES_MAX: usize = 20 * 1024;

const RECORD_HEADER_BYTES: usize = 5;

/// Header, content type and tag of a record.
const RECORD_OVERHEAD: usize = RECORD_HEADER_BYTES + 1 + 16;

pub(crate) struct Records {
    connection: UnbufferedServerConnection,
    /// The authorities as of the start of the handshake, which are those that verify the client.
    authorities: Option<Arc<ClientAuthorities>>,
    /// The handshake has come far enough to send, and nothing has failed.
    may_send: bool,
}

/// Result of [`Records::decrypt`]. The input now begins with the plain text, which the held bytes follow.
#[derive(Debug, Default)]
pub(crate) struct Decrypted {
    pub(crate) plain: usize,
    pub(crate) held: usize,
    /// Estimated from their overhead, so that records without plain text count too.
    pub(crate) records: u32,
    /// The key exchange was done, which is the expensive step. A HelloRetryRequest comes before it.
    pub(crate) handshake: Option<HandshakeKind>,
    /// The connection has ended, by close_notify or by an error.
    pub(crate) end: Option<Result<(), Error>>,
}

impl Records {
    pub(crate) fn new(
        config: Arc<ServerConfig>,
        authorities: Option<Arc<ClientAuthorities>>,
    ) -> Result<Self, Error> {
        Ok(Self { connection: UnbufferedServerConnection::new(config)?, authorities, may_send: false })
    }

    /// Starts over with smaller records if `input` begins with a first ClientHello that asks for them.
    pub(crate) fn limit_records_as_asked(&mut self, input: &[u8], settings: &Settings) {
        if self.connection.handshake_kind().is_none()
            && let Some(bytes) = asked_record_bytes(input)
            && let Some(config) = &settings.tls
        {
            let mut config = ServerConfig::clone(config);
            config.max_fragment_size = Some(RECORD_HEADER_BYTES + bytes);
            if let Ok(limited) = Self::new(config.into(), settings.client_authorities.clone()) {
                *self = limited;
            }
        }
    }

    /// While this is true, all plain text is early data.
    pub(crate) fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    fn has_keys(&self) -> bool {
        // A session of TLS 1.2 is resumed without a key exchange.
        self.connection.negotiated_key_exchange_group().is_some() || !self.is_handshaking()
    }

    /// The certificate of the client, which rustls has verified.
    pub(crate) fn client_certificate(&self) -> Option<ClientCertificate> {
        self.authorities.as_ref()?.describe(self.connection.peer_certificates()?)
    }

    /// Decrypts the whole records of `input`, which begins with what was held before. Appends answers to
    /// `out`.
    pub(crate) fn decrypt(&mut self, input: &mut [u8], plain: &mut Vec<u8>, out: &mut Vec<u8>) -> Decrypted {
        let mut done = Decrypted::default();
        let mut start = 0;
        let had_keys = self.has_keys();
        plain.clear();
        while done.end.is_none() {
            let UnbufferedStatus { discard, state } =
                self.connection.process_tls_records(&mut input[start..]);
            start += discard;
            match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    while let Some(Ok(record)) = traffic.next_record() {
                        plain.extend_from_slice(record.payload);
                    }
                }
                Ok(ConnectionState::ReadEarlyData(mut early)) => {
                    while let Some(Ok(record)) = early.next_record() {
                        plain.extend_from_slice(record.payload);
                    }
                }
                Ok(ConnectionState::EncodeTlsData(data)) => append(data, out),
                Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
                Ok(ConnectionState::WriteTraffic(_)) => {
                    self.may_send = true;
                    break;
                }
                Ok(ConnectionState::BlockedHandshake) => break,
                // close_notify, also in states that later versions of rustls may add.
                Ok(_) => done.end = Some(Ok(())),
                Err(error) => done.end = Some(Err(error)),
            }
        }
        done.end = done.end.or_else(|| self.check_held(&input[start..]).err().map(Err));
        match done.end {
            None => done.held = input.len() - start,
            Some(Ok(())) => self.may_send = !self.is_handshaking(),
            Some(Err(_)) => self.fail(out),
        }
        done.plain = plain.len();
        done.records = ((start - plain.len()) / RECORD_OVERHEAD) as u32;
        input[..done.plain].copy_from_slice(plain);
        input.copy_within(start..start + done.held, done.plain);
        done.handshake = self.connection.handshake_kind().filter(|_| !had_keys && self.has_keys());
        done
    }

    /// rustls leaves whole records in the input if they are the first parts of a handshake message, and then
    /// needs them in each call. Sending has no input, so such a message must not wait for its rest while the
    /// node may send.
    fn check_held(&self, held: &[u8]) -> Result<(), Error> {
        let has_whole_record =
            held.first_chunk().is_some_and(|[_, _, _, high, low]: &[u8; RECORD_HEADER_BYTES]| {
                held.len() >= RECORD_HEADER_BYTES + usize::from(u16::from_be_bytes([*high, *low]))
            });
        if held.len() > HELD_BYTES_MAX || (has_whole_record && self.may_send) {
            return Err(Error::General("a handshake message is too long or incomplete".to_owned()));
        }
        Ok(())
    }

    /// Appends the alert, if rustls has one.
    fn fail(&mut self, out: &mut Vec<u8>) {
        self.may_send = false;
        while self.connection.wants_write()
            && let Ok(ConnectionState::EncodeTlsData(data)) =
                self.connection.process_tls_records(&mut []).state
        {
            append(data, out);
        }
    }

    /// Appends records with `plain`. Does nothing before the handshake allows it, or after an error.
    pub(crate) fn encrypt(&mut self, plain: &[u8], out: &mut Vec<u8>) {
        if !plain.is_empty() {
            self.write(plain.len() + RECORD_OVERHEAD, out, |traffic, room| traffic.encrypt(plain, room));
        }
    }

    /// Appends close_notify.
    pub(crate) fn close(&mut self, out: &mut Vec<u8>) {
        self.write(2 + RECORD_OVERHEAD, out, |traffic, room| traffic.queue_close_notify(room));
        self.may_send = false;
    }

    fn write(
        &mut self,
        mut room: usize,
        out: &mut Vec<u8>,
        write: impl Fn(&mut WriteTraffic<'_, ServerConnectionData>, &mut [u8]) -> Result<usize, EncryptError>,
    ) {
        while self.may_send {
            match self.connection.process_tls_records(&mut []).state {
                Ok(ConnectionState::EncodeTlsData(data)) => append(data, out),
                Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
                Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                    let start = out.len();
                    out.resize(start + room, 0);
                    let written = write(&mut traffic, &mut out[start..]);
                    out.truncate(start + written.as_ref().map_or(0, |bytes| *bytes));
                    match written {
                        Ok(_) => return,
                        Err(EncryptError::InsufficientSize(InsufficientSizeError { required_size })) => {
                            room = required_size;
                        }
                        // rustls renews the keys of TLS 1.3 long before that.
                        Err(EncryptError::EncryptExhausted) => self.may_send = false,
                    }
                }
                Ok(_) | Err(_) => self.may_send = false,
            }
        }
    }
}

fn append(mut data: EncodeTlsData<'_, ServerConnectionData>, out: &mut Vec<u8>) {
    if let Err(EncodeError::InsufficientSize(InsufficientSizeError { required_size })) = data.encode(&mut [])
    {
        let start = out.len();
        out.resize(start + required_size, 0);
        let written = data.encode(&mut out[start..]).unwrap_or(0);
        out.truncate(start + written);
    }
}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").field("may_send", &self.may_send).finish_non_exhaustive()
    }
}
