//! The part of a [`Client`] that publishes as a back end does, with one HTTP request at a time.

use super::{Client, Context};
use anyhow::{Context as _, Result, bail};
use std::io::Write;

const HEADERS_MAX: usize = 16;

impl Client {
    pub(super) const fn publishes_over_http(&self, context: &Context) -> bool {
        context.web.is_some() && self.topic.is_none()
    }

    pub(super) fn put_request(&mut self, token: &str, topic: &str, body: &[u8]) {
        self.sent = self.sent.next();
        let _ = write!(
            self.unsent,
            "POST /v1/publish/{topic} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {token}\r\n\
             Content-Type: application/octet-stream\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        self.unsent.extend_from_slice(body);
    }

    /// Handles the response if it is complete, and returns its length.
    pub(super) fn responses(&mut self, bytes: &[u8]) -> Result<usize> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let parsed = response.parse(bytes).context("invalid HTTP response")?;
        let httparse::Status::Complete(head_bytes) = parsed else { return Ok(0) };
        let length =
            response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
        let length = length.and_then(|header| str::from_utf8(header.value).ok()?.parse::<usize>().ok());
        let length = length.context("an HTTP response has no Content-Length")?;
        let Some(body) = bytes[head_bytes..].get(..length) else { return Ok(0) };
        if !matches!(response.code, Some(200..300)) {
            bail!("the server refused a publish: {}", String::from_utf8_lossy(body));
        }
        self.answered = self.answered.next();
        Ok(head_bytes + length)
    }
}
