//! Cluster commands of the admin server: bootstrap, drain and removal of a node, and new generations of
//! partitions that are offline. It also answers how far a drain has got, and whether a node may be stopped.

use super::api::query;
use super::problem::Problem;
use super::server::LIMITS;
use super::types::{
    AbandonedPartitions, BootstrappedCluster, DrainProgressRequest, DrainRequest, DrainingNode,
    MayStopRequest, RemoveRequest, RemovedNode,
};
use super::why::hex;
use super::{Admin, BODY_TIMEOUT, failed, json, read_json, unanswered};
use crate::control::{
    AbandonError, BootstrapError, Bootstrapped, CHANGE_MAX, ChangeResult, ControlError, DrainError,
    RemoveError, Request, UnknownNode,
};
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

/// A body holds one id or address.
const BODY_BYTES_MAX: usize = 1024;

const _: () = assert!(BODY_TIMEOUT.as_secs() + CHANGE_MAX.as_secs() < LIMITS.answer.as_secs());

const ONE_NODE_EXPECTED: &str = r#"expected a body such as {"node": "10.0.0.3:7401"}"#;

/// The response to a change: `body` describes its result, and `status` classifies its error.
pub(super) fn respond<T, E: ToString, B: Serialize>(
    answer: Result<ChangeResult<T, E>, ControlError>,
    body: impl FnOnce(T) -> B,
    status: impl FnOnce(&E) -> StatusCode,
) -> Response {
    match answer.flatten() {
        Err(why) => unanswered(why),
        Ok(Ok(result)) => json(StatusCode::OK, &body(result)),
        Ok(Err(error)) => failed(status(&error), error.to_string()),
    }
}

/// `POST /cluster/bootstrap`: creates the cluster unless this node has done so before, and answers with its
/// id.
pub(super) async fn bootstrap(State(admin): State<Admin>) -> Response {
    let body = |Bootstrapped { cluster, is_new }| BootstrappedCluster {
        cluster: format!("{:032x}", cluster.0),
        created: is_new,
    };
    let answer = admin.cluster.ask(Request::Bootstrap).await;
    // This is normal while the nodes are starting, so it is not logged as a failure.
    if let Ok(Ok(Err(error @ BootstrapError::NotLinked { .. }))) = &answer {
        return Problem::unavailable(error).into_response();
    }
    respond(answer, body, |error| {
        if matches!(error, BootstrapError::Failed(_)) {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::CONFLICT
        }
    })
}

/// `POST /cluster/remove`: removes a node that is gone. It answers 404 for an unknown node, and 409 for one
/// that is alive.
pub(super) async fn remove(State(admin): State<Admin>, body: Body) -> Response {
    let Some(RemoveRequest { node }) = read_json(body, BODY_BYTES_MAX).await else {
        return failed(StatusCode::BAD_REQUEST, ONE_NODE_EXPECTED);
    };
    let status = |error: &RemoveError| match error {
        RemoveError::Unknown(_) => StatusCode::NOT_FOUND,
        RemoveError::Alive(_) => StatusCode::CONFLICT,
        RemoveError::NotAgreed => StatusCode::SERVICE_UNAVAILABLE,
    };
    let answer = admin.cluster.ask(|reply| Request::Remove(node.clone(), reply)).await;
    respond(answer, |()| RemovedNode { removed: node }, status)
}

/// `POST /cluster/drain`: begins the drain of a node, and answers with its id without waiting for the end.
pub(super) async fn drain(State(admin): State<Admin>, body: Body) -> Response {
    let Some(DrainRequest { node }) = read_json(body, BODY_BYTES_MAX).await else {
        return failed(StatusCode::BAD_REQUEST, ONE_NODE_EXPECTED);
    };
    let status = |error: &DrainError| match error {
        DrainError::Unknown(_) => StatusCode::NOT_FOUND,
        DrainError::Last => StatusCode::CONFLICT,
        DrainError::NotAgreed => StatusCode::SERVICE_UNAVAILABLE,
    };
    let answer = admin.cluster.ask(|reply| Request::DrainMember(node, reply)).await;
    respond(answer, |node| DrainingNode { draining: hex(node) }, status)
}

/// `GET /cluster/drain-progress`: answers with the state of a node's drain, and with what the node still
/// holds.
pub(super) async fn drain_progress(
    State(admin): State<Admin>,
    parameters: Result<Query<DrainProgressRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let DrainProgressRequest { node } = query(parameters)?;
    Ok(about_node(admin.cluster.ask(|reply| Request::DrainProgress(node, reply)).await))
}

/// `GET /cluster/may-stop`: answers whether the cluster keeps serving without a node. The status is 200 in
/// both cases.
pub(super) async fn may_stop(
    State(admin): State<Admin>,
    parameters: Result<Query<MayStopRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let MayStopRequest { node } = query(parameters)?;
    Ok(about_node(admin.cluster.ask(|reply| Request::MayStop(node, reply)).await))
}

fn about_node(answer: Result<Result<impl Serialize, UnknownNode>, ControlError>) -> Response {
    respond(Ok(answer), std::convert::identity, |_| StatusCode::NOT_FOUND)
}

/// `POST /cluster/abandon`: gives up the in-sync replicas of the offline partitions, and answers with the
/// number of those partitions.
pub(super) async fn abandon(State(admin): State<Admin>) -> Response {
    let status = |AbandonError::NotAgreed: &AbandonError| StatusCode::SERVICE_UNAVAILABLE;
    respond(
        admin.cluster.ask(Request::AbandonOffline).await,
        |abandoned| AbandonedPartitions { abandoned },
        status,
    )
}
