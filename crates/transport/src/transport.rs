//! Transport of one connection: TLS, WebSocket or both.
//!
//! ```text
//!  before decode  │ held plain text │ held records │ new bytes                    │
//!  after decode   │ frames          │ held plain text │ held records │
//! ```

use crate::tls::{self, ClientCertificate, EARLY_BYTES_MAX, Records};
use crate::websocket::{
    self, Decoder, Opcode, OriginVerdict, Origins, Piece, REQUEST_BYTES_MAX, SUBPROTOCOL, Subprotocol,
    Upgrade, Violation, status,
};
use crate::{EventRequest, Kind, Settings, forwarded_for, sniff};
use multibeam_wire::{CloseClass, CloseCode, FrameType, HEADER_BYTES, MAGIC};
use rustls::AlertDescription::{BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA};
use rustls::PeerIncompatible::{SupportedVersionsExtensionRequired, Tls12NotOfferedOrEnabled};
use rustls::{Error, HandshakeKind};
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum bytes of input that a transport holds because it can't decode them yet.
pub const HELD_BYTES_MAX: usize = REQUEST_BYTES_MAX + tls::HELD_BYTES_MAX;

const _: () = assert!(EARLY_BYTES_MAX <= REQUEST_BYTES_MAX);
const _: () = assert!(REQUEST_BYTES_MAX <= u16::MAX as usize);

/// Centrifugo's SDKs offer this subprotocol, or none, if they use JSON.
const CENTRIFUGE_JSON: &str = "centrifuge-json";

/// The reason in the close frame for such a client.
const WRONG_SUBPROTOCOL: &str = "Centrifugo's SDKs must use Protobuf here, not JSON; other clients must offer \
                                 the subprotocol mb.v1 or mqtt";

const _: () = assert!(WRONG_SUBPROTOCOL.len() <= 123);

/// Pongs that may wait for the socket. A client that sends more pings does not read.
const PONGS_MAX: u8 = 32;

/// The alert handshake_failure, which tells a client that it gets no TLS here.
const NO_TLS: [u8; 7] = [0x15, 0x03, 0x03, 0, 2, 2, 40];

/// See the module's documentation.
#[derive(Debug)]
pub struct Transport {
    tls: Option<Box<Records>>,
    framing: Framing,
    /// Bytes of held plain text.
    held: u16,
    /// Pongs since the output was last empty.
    pongs: u8,
    /// Its listener refuses connections without TLS.
    requires_tls: bool,
    /// The last output was a part of a WebSocket message, which the next one continues.
    is_within_message: bool,
    /// Why no more input is decoded.
    end: Option<CloseCode>,
}

// Keep it small: a shard may have a million of these.
const _: () = assert!(size_of::<Option<Transport>>() <= 48);

/// What the plain text consists of.
#[derive(Clone, Copy, Debug)]
enum Framing {
    /// Not known yet, because no plain text has arrived.
    Unknown,
    Frames,
    /// The HTTP request is incomplete.
    Upgrading,
    WebSocket(Decoder),
    /// The client has offered no subprotocol that we speak. Its application would never see the body of an
    /// HTTP response, so the WebSocket was accepted, and is closed with a reason. That waits for the first
    /// message, because some SDKs lose the reason if they can't send theirs.
    WrongSubprotocol(Decoder),
    /// A frame of the client was invalid; the close frame will have this status.
    Violated(u16),
    /// Nothing more is sent.
    Closed,
}

/// Where a transport writes.
#[derive(Debug)]
pub struct Output<'a> {
    /// Bytes for the socket are appended here. All of them have to be sent, in order.
    pub bytes: &'a mut Vec<u8>,
    /// Holds plain text during a call.
    pub scratch: &'a mut Vec<u8>,
}

/// Result of [`Transport::decode`].
#[derive(Clone, Debug, Default)]
pub struct Decoded {
    /// Bytes of the protocol at the start of the input.
    pub frames: usize,
    /// Bytes after the frames that could not be decoded yet, at most [`HELD_BYTES_MAX`]. The next input has
    /// to begin with them.
    pub held: usize,
    /// TLS records and WebSocket frames that were handled.
    pub pieces: u32,
    /// A ClientHello was answered, and not just with a HelloRetryRequest.
    pub handshake: Option<HandshakeKind>,
    /// WebSocket was accepted with this subprotocol.
    pub subprotocol: Option<Subprotocol>,
    /// The client that the HTTP request names. It only counts if the connection comes from a trusted proxy.
    pub forwarded_for: Option<IpAddr>,
    /// The `Cookie` header of the HTTP request, unless it may come from a page that is not trusted with it.
    pub cookie: Option<String>,
    /// The certificate with which the client has just completed its handshake.
    pub certificate: Option<ClientCertificate>,
    /// The HTTP request comes from a page that is not trusted with the credentials that a browser sends by
    /// itself.
    pub is_from_foreign_page: bool,
    /// The client has to present a token itself, see [`OriginVerdict::NeedsToken`].
    pub needs_own_token: bool,
    /// The client asks for server-sent events. What counts as frames begins with its request.
    pub event_request: Option<EventRequest>,
    /// Set if the stream ends after the frames.
    pub end: Option<End>,
}

/// Why a transport decodes no more input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    /// [`CloseCode::Normal`] if the client has closed its side.
    pub code: CloseCode,
    pub detail: String,
}

impl End {
    pub(crate) fn new(code: CloseCode, detail: impl ToString) -> Self {
        Self { code, detail: detail.to_string() }
    }
}

impl Transport {
    /// The transport of a connection of this kind. For [`Kind::Frames`] it passes all bytes unchanged.
    #[must_use]
    pub fn new(kind: Kind, settings: &Settings) -> Self {
        let config = settings.tls.as_ref().filter(|_| kind == Kind::Tls);
        // It fails only for settings that `tls::server_config` does not make.
        let tls = config
            .and_then(|config| Records::new(Arc::clone(config), settings.client_authorities.clone()).ok())
            .map(Box::new);
        Self {
            tls,
            framing: Framing::Unknown,
            held: 0,
            pongs: 0,
            requires_tls: settings.requires_tls.main(),
            is_within_message: false,
            end: None,
        }
    }

    /// The same transport for a listener with its own rule, see [`Settings::requires_tls`].
    #[must_use]
    pub fn requiring_tls(self, requires_tls: bool) -> Self {
        Self { requires_tls, ..self }
    }

    /// Set once the input has ended. The session has to be closed with it after it has handled the frames
    /// before.
    #[must_use]
    pub const fn end(&self) -> Option<CloseCode> {
        self.end
    }

    /// Decodes `input` in place. It begins with the held bytes of the last call.
    pub fn decode(&mut self, input: &mut [u8], settings: &Settings, out: &mut Output<'_>) -> Decoded {
        let mut done = Decoded::default();
        if self.end.is_some() {
            return done;
        }
        // Plain text is followed by held records.
        let mut plain = input.len();
        let mut records = 0;
        let mut tls_end = None;
        if let Some(tls) = &mut self.tls {
            tls.limit_records_as_asked(input, settings);
            let held = usize::from(self.held);
            let was_handshaking = tls.is_handshaking();
            let decrypted = tls.decrypt(&mut input[held..], out.scratch, out.bytes);
            plain = held + decrypted.plain;
            records = decrypted.held;
            done.pieces = decrypted.records;
            done.handshake = decrypted.handshake;
            tls_end = decrypted.end;
            done.certificate =
                (was_handshaking && !tls.is_handshaking()).then(|| tls.client_certificate()).flatten();
        }
        out.scratch.clear();
        let used = self.unframe(&mut input[..plain], settings, &mut done, out.scratch);
        self.send_scratch(out);
        let tls_end = tls_end.map(|end| match end {
            Ok(()) => End::new(CloseCode::Normal, "close_notify"),
            Err(Error::AlertReceived(
                alert @ (BadCertificate | CertificateExpired | CertificateUnknown | UnknownCA),
            )) => End::new(
                CloseCode::BadTls,
                format!("the client rejected the certificate of this node ({alert:?})"),
            ),
            Err(Error::PeerIncompatible(SupportedVersionsExtensionRequired | Tls12NotOfferedOrEnabled)) => End::new(
                CloseCode::BadTls,
                "the client offers no version of TLS that this node accepts; for one that ends at TLS 1.2, such as \
                 React Native on iOS, set tls.allow_tls12 = true",
            ),
            Err(error) => End::new(CloseCode::BadTls, error),
        });
        match (used, tls_end) {
            (Err(end), _) | (Ok(_), Some(end)) => {
                self.end = Some(end.code);
                done.end = Some(end);
            }
            (Ok(used), None) => {
                input.copy_within(used..plain + records, done.frames);
                self.held = (plain - used) as u16;
                done.held = plain - used + records;
            }
        }
        done
    }

    /// Moves the frames in `plain` to its start, and returns how much of it was used.
    fn unframe(
        &mut self,
        plain: &mut [u8],
        settings: &Settings,
        done: &mut Decoded,
        answers: &mut Vec<u8>,
    ) -> Result<usize, End> {
        let is_early = self.tls.as_ref().is_some_and(|tls| tls.is_handshaking());
        let mut used = 0;
        loop {
            match &mut self.framing {
                Framing::Unknown => match sniff(plain) {
                    None => return Ok(0),
                    Some(Kind::Http) => self.framing = Framing::Upgrading,
                    Some(Kind::Tls) if self.tls.is_none() => {
                        answers.extend_from_slice(&NO_TLS);
                        self.framing = Framing::Closed;
                        return Err(End::new(
                            CloseCode::TlsUnavailable,
                            "TLS is not configured on this node; connect without TLS, or add a [tls] section",
                        ));
                    }
                    Some(Kind::Frames | Kind::Tls) => self.framing = Framing::Frames,
                },
                Framing::Frames => {
                    done.frames = if is_early { repeatable_frames(plain) } else { plain.len() };
                    return Ok(done.frames);
                }
                Framing::Upgrading if is_early => return Ok(0),
                Framing::Upgrading
                    if let Some(request) = EventRequest::decode(
                        plain,
                        settings,
                        self.tls.is_some(),
                        self.requires_tls,
                        done,
                    ) =>
                {
                    self.framing = Framing::Frames;
                    done.event_request = Some(request);
                }
                Framing::Upgrading => match self.upgrade(plain, settings, done, answers) {
                    Ok(None) => return Ok(0),
                    Ok(Some(bytes)) => {
                        used = bytes;
                        self.framing = match done.subprotocol {
                            Some(_) => Framing::WebSocket(Decoder::default()),
                            None => Framing::WrongSubprotocol(Decoder::default()),
                        };
                    }
                    Err(end) => {
                        websocket::refuse(end.code, &end.detail, answers);
                        self.framing = Framing::Closed;
                        return Err(end);
                    }
                },
                Framing::WebSocket(decoder) => {
                    let Some(piece) = decoder.step(&mut plain[used..]).transpose() else { return Ok(used) };
                    let Piece { opcode, payload, .. } =
                        piece.map_err(|violation| self.violated(violation))?;
                    let payload = used + payload.start..used + payload.end;
                    used = payload.end;
                    done.pieces += 1;
                    if opcode == Opcode::Binary {
                        plain.copy_within(payload.clone(), done.frames);
                        done.frames += payload.len();
                    } else {
                        self.answer(opcode, &plain[payload], answers)?;
                    }
                }
                Framing::WrongSubprotocol(decoder) => {
                    return match decoder.step(&mut plain[used..]) {
                        Ok(None) => Ok(used),
                        Ok(Some(_)) | Err(_) => Err(End::new(CloseCode::BadUpgrade, WRONG_SUBPROTOCOL)),
                    };
                }
                Framing::Violated(_) | Framing::Closed => return Ok(plain.len()),
            }
        }
    }

    /// Accepts the request for WebSocket, and returns its length; `None` if it is incomplete.
    fn upgrade(
        &self,
        plain: &[u8],
        settings: &Settings,
        done: &mut Decoded,
        answers: &mut Vec<u8>,
    ) -> Result<Option<usize>, End> {
        let upgrade = Upgrade::decode(plain).map_err(|error| End::new(CloseCode::BadUpgrade, error))?;
        let Some(upgrade) = upgrade else { return Ok(None) };
        if self.requires_tls && self.tls.is_none() {
            return Err(End::new(CloseCode::TlsRequired, "this node needs TLS; connect with wss://"));
        }
        done.forwarded_for = forwarded_for(upgrade.headers.iter().copied(), &settings.trusted_proxies);
        let (name, subprotocol) = match Subprotocol::NAMES.into_iter().find(|(name, _)| upgrade.offers(name))
        {
            Some((name, subprotocol)) => (Some(name), Some(subprotocol)),
            None if upgrade.offers(CENTRIFUGE_JSON) => (Some(CENTRIFUGE_JSON), None),
            None if upgrade.offers_none() => (None, None),
            None => {
                return Err(End::new(
                    CloseCode::BadUpgrade,
                    format!(
                        "the request must offer the subprotocol {SUBPROTOCOL}, mqtt or centrifuge-protobuf"
                    ),
                ));
            }
        };
        // paho-mqtt names the server itself as its origin, and its devices often have no token. A browser
        // always names its user agent, and a page can't prevent that.
        let is_library = subprotocol == Some(Subprotocol::Mqtt) && upgrade.header("user-agent").is_none();
        if let Some(origin) = upgrade.origin.filter(|_| !is_library) {
            match settings.origins.judge(origin, upgrade.header("host")) {
                OriginVerdict::Allowed => {}
                OriginVerdict::NeedsToken => done.needs_own_token = true,
                OriginVerdict::Refused => {
                    return Err(End::new(CloseCode::OriginRefused, Origins::refusal(origin)));
                }
            }
        }
        let takes_cookie = upgrade.origin.is_none_or(|origin| settings.origins.allow_cookies(origin));
        done.is_from_foreign_page = !takes_cookie;
        done.cookie = cookie(upgrade.headers.iter().copied()).filter(|_| takes_cookie);
        done.subprotocol = subprotocol;
        upgrade.accept(name, answers);
        Ok(Some(upgrade.bytes))
    }

    /// Handles a WebSocket frame that carries no frames of the protocol.
    fn answer(&mut self, opcode: Opcode, payload: &[u8], answers: &mut Vec<u8>) -> Result<(), End> {
        let (status, detail) = match opcode {
            Opcode::Binary | Opcode::Pong => return Ok(()),
            Opcode::Close => return Err(End::new(CloseCode::Normal, "close frame")),
            Opcode::Ping if self.pongs < PONGS_MAX => {
                self.pongs += 1;
                websocket::encode(Opcode::Pong, &[payload], answers);
                return Ok(());
            }
            Opcode::Ping => (status::POLICY_VIOLATION, "the client sends pings faster than it reads pongs"),
            Opcode::Text => {
                (status::UNSUPPORTED_DATA, "text messages are not supported; send binary messages")
            }
        };
        Err(self.violated(Violation { status, detail }))
    }

    fn violated(&mut self, violation: Violation) -> End {
        self.framing = Framing::Violated(violation.status);
        End::new(CloseCode::BadWebSocket, violation)
    }

    /// All output so far was sent.
    pub const fn handle_flushed(&mut self) {
        self.pongs = 0;
    }

    /// Encodes output of the protocol, which `parts` hold one after the other. It is dropped if the handshake
    /// of the transport is not done: a session sends only BYE then. Unless `ends_message` is set, the next
    /// output continues the same WebSocket message.
    pub fn encode(&mut self, parts: [&[u8]; 2], ends_message: bool, out: &mut Output<'_>) {
        out.scratch.clear();
        let plain = if self.tls.is_some() { &mut *out.scratch } else { &mut *out.bytes };
        if self.has_output() {
            self.encode_header(parts[0].len() + parts[1].len(), ends_message, plain);
            parts.iter().for_each(|part| plain.extend_from_slice(part));
        }
        self.send_scratch(out);
    }

    /// Whether the transport only puts a header before the output, and need not see its bytes.
    #[must_use]
    pub const fn is_plain(&self) -> bool {
        self.tls.is_none() && self.has_output()
    }

    /// For a [plain](Self::is_plain) transport, this and the `length` bytes of the output are the same as
    /// [`Self::encode`].
    pub fn encode_header(&mut self, length: usize, ends_message: bool, out: &mut Vec<u8>) {
        if matches!(self.framing, Framing::WebSocket(_) | Framing::Violated(_)) {
            websocket::encode_binary_header(length, !self.is_within_message, ends_message, out);
            self.is_within_message = !ends_message;
        }
    }

    const fn has_output(&self) -> bool {
        match self.framing {
            Framing::Unknown | Framing::Frames | Framing::WebSocket(_) | Framing::Violated(_) => true,
            Framing::Upgrading | Framing::WrongSubprotocol(_) | Framing::Closed => false,
        }
    }

    /// Encodes what follows the BYE with `code`.
    pub fn close(&mut self, code: CloseCode, out: &mut Output<'_>) {
        let status = match code.class() {
            CloseClass::Normal => status::NORMAL,
            CloseClass::Overloaded => status::TRY_AGAIN_LATER,
            CloseClass::Malformed
            | CloseClass::Incompatible
            | CloseClass::Misbehaved
            | CloseClass::Node
            | CloseClass::Token => status::PRIVATE + code as u16,
        };
        self.close_as(code, status, code.label(), out);
    }

    /// As [`Transport::close`], for a protocol that chooses the status and the reason of the close frame.
    pub fn close_as(&mut self, code: CloseCode, status: u16, reason: &str, out: &mut Output<'_>) {
        out.scratch.clear();
        match std::mem::replace(&mut self.framing, Framing::Closed) {
            // An incomplete request may be that of an `EventSource`, which retries after a lost connection,
            // but not after a status.
            Framing::Upgrading
                if code == CloseCode::HelloTimeout
                    || matches!(code.class(), CloseClass::Overloaded | CloseClass::Node) => {}
            Framing::Upgrading => websocket::refuse(code, code.sentence(), out.scratch),
            Framing::WebSocket(_) => websocket::encode_close(status, reason, out.scratch),
            Framing::WrongSubprotocol(_) => {
                websocket::encode_close(status::WRONG_SUBPROTOCOL, WRONG_SUBPROTOCOL, out.scratch);
            }
            Framing::Violated(status) => websocket::encode_close(status, code.label(), out.scratch),
            Framing::Unknown | Framing::Frames | Framing::Closed => {}
        }
        self.send_scratch(out);
        if let Some(tls) = &mut self.tls {
            tls.close(out.bytes);
        }
    }

    fn send_scratch(&mut self, out: &mut Output<'_>) {
        match &mut self.tls {
            Some(tls) => tls.encrypt(out.scratch, out.bytes),
            None => out.bytes.extend_from_slice(out.scratch),
        }
    }
}

/// Length of the frames at the start of early data that do no harm if an attacker has repeated them: HELLO
/// and SUBSCRIBE. All others wait for the end of the handshake.
fn repeatable_frames(early: &[u8]) -> usize {
    let mut end = 0;
    while let Some([magic_0, magic_1, _, frame_type, .., high, low]) =
        early[end..].first_chunk::<HEADER_BYTES>()
    {
        let next = end + HEADER_BYTES + usize::from(u16::from_be_bytes([*high, *low]));
        let is_repeatable = [FrameType::Hello as u8, FrameType::Subscribe as u8].contains(frame_type);
        if u16::from_be_bytes([*magic_0, *magic_1]) != MAGIC || !is_repeatable || next > early.len() {
            break;
        }
        end = next;
    }
    end
}

/// The cookies among the headers of a request. A proxy for HTTP/2 may have split them into several headers.
pub(crate) fn cookie<'a>(headers: impl Iterator<Item = (&'a str, &'a [u8])>) -> Option<String> {
    let values = headers
        .filter(|(name, _)| name.eq_ignore_ascii_case("cookie"))
        .map(|(_, value)| String::from_utf8_lossy(value));
    Some(values.collect::<Vec<_>>().join("; ")).filter(|cookie| !cookie.is_empty())
}
