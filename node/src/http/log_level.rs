//! Shows and changes the filter of the log while the node runs.

use super::problem::Problem;
use super::server::Peer;
use super::types::LogLevels;
use super::{ok, read_json};
use crate::config::{LogControl, LogFilter};
use axum::Extension;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;

/// Enough for every module, with some paths of Rust modules besides.
const BODY_BYTES_MAX: usize = 4096;

/// `GET /log-level`: answers with the levels that are in force.
pub(super) async fn show(Extension(peer): Extension<Peer>) -> Result<Response, Problem> {
    Ok(ok(&LogLevels { levels: control(&peer)?.filter().to_string() }))
}

/// `POST /log-level`: applies the levels in place of any earlier change, and answers with all that are then
/// in force.
pub(super) async fn change(Extension(peer): Extension<Peer>, body: Body) -> Result<Response, Problem> {
    let Some(LogLevels { levels }) = read_json(body, BODY_BYTES_MAX).await else {
        return Err(Problem::malformed(r#"expected a body such as {"levels": "replication=debug"}"#));
    };
    control(&peer)?.change(&levels.parse::<LogFilter>().map_err(Problem::malformed)?);
    show(Extension(peer)).await
}

fn control(peer: &Peer) -> Result<&dyn LogControl, Problem> {
    peer.current.config.log.as_deref().ok_or_else(|| {
        Problem::new(StatusCode::CONFLICT, "this node is embedded in another program, which controls its log")
    })
}
