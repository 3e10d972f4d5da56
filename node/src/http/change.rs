//! Cluster commands of the admin server: bootstrap, drain and removal of a node, new generations of partitions that are
//! offline, and change of the topic classes.

use super::server::LIMITS;
use super::{Admin, BODY_TIMEOUT, failed, json, read_json, unanswered};
use crate::control::{
    AbandonError, BootstrapError, Bootstrapped, CHANGE_MAX, ClassesError, DrainError, RemoveError,
};
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::{CLASSES_MAX, Class};
use serde::Deserialize;

/// A body holds one id or address.
const BODY_BYTES_MAX: usize = 1024;

/// A list of all classes with the longest patterns.
pub(super) const CLASSES_BYTES_MAX: usize = CLASSES_MAX * 1024;

const _: () = assert!(BODY_TIMEOUT.as_secs() + CHANGE_MAX.as_secs() < LIMITS.answer.as_secs());

/// Body of commands about one node.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OneNode {
    node: String,
}

pub(super) async fn bootstrap(State(admin): State<Admin>) -> Response {
    match admin.cluster.bootstrap().await {
        Err(why) => unanswered(why),
        Ok(Ok(Bootstrapped { cluster, is_new })) => json(
            StatusCode::OK,
            &serde_json::json!({ "cluster": format!("{:032x}", cluster.0), "created": is_new }),
        ),
        Ok(Err(error)) => {
            let status = match error {
                BootstrapError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
                BootstrapError::NoVoters
                | BootstrapError::NotInitialVoter(_)
                | BootstrapError::NotLinked { .. }
                | BootstrapError::InOtherCluster { .. }
                | BootstrapError::DuplicateVoter { .. }
                | BootstrapError::VoterCount(_)
                | BootstrapError::QuorumLost(_)
                | BootstrapError::AlreadyJoined(_) => StatusCode::CONFLICT,
            };
            failed(status, error.to_string())
        }
    }
}

pub(super) async fn apply_classes(State(admin): State<Admin>, body: Body) -> Response {
    let Some(classes) = read_json::<Vec<Class>>(body, CLASSES_BYTES_MAX).await else {
        return failed(StatusCode::BAD_REQUEST, "expected a list of classes, as GET returns it");
    };
    match admin.cluster.apply_classes(classes).await {
        Err(why) => unanswered(why),
        Ok(Ok(())) => json(StatusCode::OK, &serde_json::json!({ "applied": true })),
        Ok(Err(error)) => {
            let status = match error {
                ClassesError::Invalid(_) => StatusCode::BAD_REQUEST,
                ClassesError::NoCluster | ClassesError::ChangedMeanwhile => StatusCode::CONFLICT,
                ClassesError::NotAgreed => StatusCode::SERVICE_UNAVAILABLE,
            };
            failed(status, error.to_string())
        }
    }
}

pub(super) async fn remove(State(admin): State<Admin>, body: Body) -> Response {
    let Some(OneNode { node }) = read_json(body, BODY_BYTES_MAX).await else {
        return failed(StatusCode::BAD_REQUEST, r#"expected a body such as {"node": "10.0.0.3:7401"}"#);
    };
    match admin.cluster.remove(node.clone()).await {
        Err(why) => unanswered(why),
        Ok(Ok(())) => json(StatusCode::OK, &serde_json::json!({ "removed": node })),
        Ok(Err(error)) => {
            let status = match error {
                RemoveError::Unknown(_) => StatusCode::NOT_FOUND,
                RemoveError::Alive(_) => StatusCode::CONFLICT,
                RemoveError::NotAgreed => StatusCode::SERVICE_UNAVAILABLE,
            };
            failed(status, error.to_string())
        }
    }
}

pub(super) async fn drain(State(admin): State<Admin>, body: Body) -> Response {
    let Some(OneNode { node }) = read_json(body, BODY_BYTES_MAX).await else {
        return failed(StatusCode::BAD_REQUEST, r#"expected a body such as {"node": "10.0.0.3:7401"}"#);
    };
    match admin.cluster.drain(node).await {
        Err(why) => unanswered(why),
        Ok(Ok(node)) => json(StatusCode::OK, &serde_json::json!({ "draining": format!("{:016x}", node.0) })),
        Ok(Err(error)) => {
            let status = match error {
                DrainError::Unknown(_) => StatusCode::NOT_FOUND,
                DrainError::Last => StatusCode::CONFLICT,
                DrainError::NotAgreed => StatusCode::SERVICE_UNAVAILABLE,
            };
            failed(status, error.to_string())
        }
    }
}

pub(super) async fn abandon(State(admin): State<Admin>) -> Response {
    match admin.cluster.abandon_offline().await {
        Err(why) => unanswered(why),
        Ok(Ok(count)) => json(StatusCode::OK, &serde_json::json!({ "abandoned": count })),
        Ok(Err(error @ AbandonError::NotAgreed)) => {
            failed(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
        }
    }
}
