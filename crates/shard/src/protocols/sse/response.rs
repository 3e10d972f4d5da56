//! The header of a response, and the problem that ends it.
//!
//! `EventSource` gives up after any status but 200. So only a problem that a retry would meet again gets a
//! status. A temporary one gets a stream whose only event is `end`.

use crate::driver::writer::Writer;
use multibeam_broker::http::{put, put_string, status_of_close, status_of_refusal};
use multibeam_wire::{CloseCode, ErrorCode};

/// Why a stream ends, or does not begin.
#[derive(Debug)]
pub(super) struct StreamError {
    status: u16,
    error: String,
    code: Option<Code>,
    /// When the client should return, if the node has planned that.
    pub(super) retry_ms: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
enum Code {
    Closed(CloseCode),
    Refused(ErrorCode),
}

impl StreamError {
    pub(super) fn malformed(error: impl ToString) -> Self {
        Self { status: 400, error: error.to_string(), code: None, retry_ms: None }
    }

    pub(super) fn refused(code: ErrorCode, error: impl ToString) -> Self {
        Self { status: status_of_refusal(code), code: Some(Code::Refused(code)), ..Self::malformed(error) }
    }

    pub(super) fn closed(code: CloseCode, error: impl ToString) -> Self {
        Self { status: status_of_close(code), code: Some(Code::Closed(code)), ..Self::malformed(error) }
    }

    /// The code with which the connection is counted.
    pub(super) const fn close_code(&self) -> CloseCode {
        match self.code {
            Some(Code::Closed(code)) => code,
            Some(Code::Refused(_)) => CloseCode::Normal,
            None => CloseCode::BadUpgrade,
        }
    }

    pub(super) fn is_temporary(&self) -> bool {
        matches!(self.status, 429 | 503)
    }

    /// Writes a whole response with the status of the problem.
    pub(super) fn write_response(&self, origin: Option<&str>, out: &mut Vec<u8>) {
        let reason = match self.status {
            400 => "Bad Request",
            401 => "Unauthorized\r\nWWW-Authenticate: Bearer",
            403 => "Forbidden",
            409 => "Conflict",
            _ => "Error",
        };
        let mut body = b"{".to_vec();
        self.write_fields(&mut body);
        body.extend_from_slice(b"}\n");
        write_start(&format!("{} {reason}", self.status), origin, out);
        put(out, format_args!("Content-Type: application/json\r\nContent-Length: {}\r\n\r\n", body.len()));
        out.extend_from_slice(&body);
    }

    /// Writes the last event of a stream.
    pub(super) fn write_event(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"event: end\ndata: {\"type\":\"end\",");
        self.write_fields(out);
        out.extend_from_slice(b"}\n\n");
    }

    fn write_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(br#""error":"#);
        put_string(&self.error, out);
        let (number, name) = match self.code {
            None => return,
            Some(Code::Closed(code)) => (code as u16, code.label()),
            Some(Code::Refused(code)) => (code as u16, code.label()),
        };
        put(out, format_args!(r#","code":"{name}","number":{number}"#));
    }
}

/// Answers a preflight request of CORS, and allows the headers that it has asked for. Tracing libraries add
/// their own.
pub(super) fn write_preflight(origin: Option<&str>, headers: &str, out: &mut Vec<u8>) {
    write_start("204 No Content", origin, out);
    put(out, format_args!("Access-Control-Allow-Headers: {headers}\r\n"));
    out.extend_from_slice(b"Access-Control-Max-Age: 3600\r\n\r\n");
}

/// Writes the header of a response with events.
pub(super) fn write_stream_head(origin: Option<&str>, is_chunked: bool, out: &mut Vec<u8>) {
    write_start("200 OK", origin, out);
    if is_chunked {
        out.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
    }
    // Some libraries assume Latin-1 without the charset, and nginx would collect the events in a buffer.
    out.extend_from_slice(b"Content-Type: text/event-stream; charset=utf-8\r\nX-Accel-Buffering: no\r\n\r\n");
}

/// Makes one chunk (RFC 9112, section 7.1) of the bytes from `start` on, if there are any.
pub(super) fn make_chunk(start: usize, out: &mut Writer<'_>) {
    let size = out.len_from(start);
    if size > 0 {
        // The size has to come first, but is only known now.
        let end = out.bytes.len();
        put(out.bytes, format_args!("{size:x}\r\n"));
        out.move_back(out.bytes.len() - end, start);
        out.bytes.extend_from_slice(b"\r\n");
    }
}

pub(super) const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

/// The transport has checked the origin.
fn write_start(status: &str, origin: Option<&str>, out: &mut Vec<u8>) {
    put(out, format_args!("HTTP/1.1 {status}\r\nConnection: close\r\nCache-Control: no-store\r\n"));
    out.extend_from_slice(b"X-Content-Type-Options: nosniff\r\n");
    if let Some(origin) = origin {
        put(out, format_args!("Access-Control-Allow-Origin: {origin}\r\n"));
        out.extend_from_slice(b"Access-Control-Allow-Credentials: true\r\nVary: origin\r\n");
    }
}
