//! The topic classes in the admin server: lists them with their partition sets, and assesses, begins, follows
//! and cancels a change.

use super::api::query;
use super::change::respond;
use super::problem::Problem;
use super::types::{
    AppliedClasses, ApplyClassesRequest, ClassChangeRequest, PartitionSetInfo, TopicLocation,
    TopicLocationRequest,
};
use super::{Admin, failed, json, ok, read_json};
use crate::control::{ClassesError, Request};
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_model::class::{CLASSES_MAX, Class, ClassError, ClassSet};
use multibeam_wire::TopicName;
use serde::Deserialize;
use std::convert::identity;
use std::sync::Arc;

/// A list of all classes with the longest patterns.
pub(super) const CLASSES_BYTES_MAX: usize = CLASSES_MAX * 1024;

const CLASSES_EXPECTED: &str = "expected a JSON list of topic classes, in the form that GET /classes \
                                returns, or an object with such a list in the field classes";

/// The two forms of the body of a change.
#[derive(Deserialize)]
#[serde(untagged)]
enum ChangeBody {
    List(Vec<Class>),
    Request(ApplyClassesRequest),
}

/// `GET /classes`: answers with the classes as the operator has stated them.
pub(super) async fn list(State(admin): State<Admin>) -> Result<Response, Problem> {
    Ok(json(StatusCode::OK, &present(&admin)?.configured()))
}

/// `GET /classes/sets`: answers with the present partition sets, followed by those of a pending plan.
pub(super) async fn sets(State(admin): State<Admin>) -> Result<Response, Problem> {
    Ok(ok(&PartitionSetInfo::all(&*present(&admin)?)))
}

/// `GET /classes/shortened`: answers with the lowest limits of each class that a crowded disk has shortened.
pub(super) async fn shortened(State(admin): State<Admin>) -> Result<Response, Problem> {
    Ok(ok(&admin.cluster.ask(Request::ShortenedClasses).await.map_err(Problem::unavailable)?))
}

/// `GET /classes/topic`: answers with the class and the partition of a topic.
pub(super) async fn topic(
    State(admin): State<Admin>,
    parameters: Result<Query<TopicLocationRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let TopicLocationRequest { topic } = query(parameters)?;
    TopicName::check(&topic).map_err(|error| Problem::malformed(format!("invalid topic: {error}")))?;
    Ok(ok(&TopicLocation::of(&*present(&admin)?, &topic)))
}

/// `POST /classes/plan`: answers with what a change would do. The status is 200 also if it would be refused.
pub(super) async fn assess(State(admin): State<Admin>, body: Body) -> Response {
    let Some(ApplyClassesRequest { classes, discard }) = read_change(body).await else {
        return failed(StatusCode::BAD_REQUEST, CLASSES_EXPECTED);
    };
    let answer = admin.cluster.ask(|reply| Request::AssessClasses(classes, discard, reply)).await;
    respond(answer.map(Ok), identity, status)
}

/// `POST /classes`: replaces the classes. If topics have to move, it answers once the plan for that has
/// begun.
pub(super) async fn apply(State(admin): State<Admin>, body: Body) -> Response {
    let Some(ApplyClassesRequest { classes, discard }) = read_change(body).await else {
        return failed(StatusCode::BAD_REQUEST, CLASSES_EXPECTED);
    };
    let answer = admin.cluster.ask(|reply| Request::ApplyClasses(classes, discard, reply)).await;
    respond(answer, |plan| AppliedClasses { plan }, status)
}

/// `GET /classes/change`: answers with the state and the progress of a plan.
pub(super) async fn change(
    State(admin): State<Admin>,
    parameters: Result<Query<ClassChangeRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let ClassChangeRequest { plan } = query(parameters)?;
    let change = admin.cluster.ask(|reply| Request::ClassChange(plan, reply)).await;
    Ok(ok(&change.map_err(Problem::unavailable)?))
}

/// `POST /classes/cancel`: drops the pending plan, and answers with its state.
pub(super) async fn cancel(State(admin): State<Admin>) -> Response {
    respond(admin.cluster.ask(Request::CancelClassChange).await, identity, status)
}

fn present(admin: &Admin) -> Result<Arc<ClassSet>, Problem> {
    let classes = admin.control.classes();
    classes.ok_or_else(|| Problem::unavailable("this node has not joined a cluster yet; try again later"))
}

async fn read_change(body: Body) -> Option<ApplyClassesRequest> {
    Some(match read_json(body, CLASSES_BYTES_MAX).await? {
        ChangeBody::List(classes) => ApplyClassesRequest { classes, discard: Vec::new() },
        ChangeBody::Request(request) => request,
    })
}

const fn status(error: &ClassesError) -> StatusCode {
    match error {
        ClassesError::Invalid(ClassError::PlanRunning)
        | ClassesError::NoCluster
        | ClassesError::Refused(_)
        | ClassesError::Dropped(_)
        | ClassesError::ChangedMeanwhile => StatusCode::CONFLICT,
        ClassesError::Invalid(_) => StatusCode::BAD_REQUEST,
        ClassesError::NotAgreed => StatusCode::SERVICE_UNAVAILABLE,
    }
}
