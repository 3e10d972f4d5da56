//! [`BackendClient`]: the blocking HTTP client for the back end that checks logins.

use crate::config::{Backend, BackendResponse, CaError, http_agent};
use multibeam_wire::limits::TOKEN_BYTES_MAX;
use std::time::Duration;

/// Keeps connections to one back end open.
#[derive(Clone, Debug)]
pub struct BackendClient {
    agent: ureq::Agent,
    url: String,
}

impl BackendClient {
    /// This blocks on the file system.
    pub(super) fn new(backend: &Backend, timeout: Duration) -> Result<Self, CaError> {
        let agent = http_agent(&backend.url, backend.ca.as_deref().map(|ca| ("auth.url_ca", ca)), timeout)?;
        Ok(Self { agent, url: backend.url.clone() })
    }

    /// Returns the status, and the body if the status is 200. This blocks until the timeout at most.
    pub(super) fn post(&self, request: &str) -> Result<BackendResponse, ureq::Error> {
        // A redirect would send the credentials elsewhere, or lead to a login page.
        let post = self.agent.post(&self.url).config().max_redirects(0).http_status_as_error(false).build();
        let response = post.content_type("application/json").send(request)?;
        let status = response.status().as_u16();
        if status != 200 {
            return Ok(BackendResponse { status, body: Vec::new() });
        }
        let body = response.into_body().into_with_config().limit(TOKEN_BYTES_MAX as u64).read_to_vec()?;
        Ok(BackendResponse { status, body })
    }
}
