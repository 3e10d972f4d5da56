//! `/groups`: lists the consumer groups, and deletes the progress of one, which is a last value for each of
//! its lanes.

use super::api::query;
use super::caller::Caller;
use super::problem::Problem;
use super::server::LIMITS;
use super::types::{DeleteGroupRequest, DeletedGroup, Group, GroupMember, Groups, GroupsRequest};
use super::why::hex;
use super::{Admin, BODY_TIMEOUT, ok, operator};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::response::Response;
use multibeam_broker::commands::call::CallMessage;
use multibeam_broker::commands::groups::{GroupList, GroupName, GroupRow, MemberRow};
use multibeam_broker::commands::query::QueryResult;
use multibeam_broker::groups::progress_topics;
use multibeam_model::class::GroupOrder;
use multibeam_wire::limits::DEDUP_WINDOW;
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::time::Duration;

/// Time to delete the progress of all lanes.
const DELETE_MAX: Duration = Duration::from_secs(8);

/// Time for which the metrics wait for the groups. A node that does not answer takes 2 s.
const METRICS_WAIT_MAX: Duration = Duration::from_secs(3);

const _: () = assert!(BODY_TIMEOUT.as_secs() + DELETE_MAX.as_secs() < LIMITS.answer.as_secs());

/// `DELETE /groups`: deletes the progress of a group. It answers 503 if only a part was deleted, and may then
/// be repeated.
pub(super) async fn delete(
    State(admin): State<Admin>,
    caller: Caller,
    parameters: Result<Query<DeleteGroupRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let DeleteGroupRequest { group, topic } = query(parameters)?;
    let classes = admin
        .control
        .classes()
        .ok_or_else(|| Problem::unavailable("this node has not joined a cluster yet; try again later"))?;
    let topics =
        progress_topics(&classes, &group, &topic).map_err(|code| Problem::refused(code, code.sentence()))?;
    let records = topics.len();
    let deadline = tokio::time::Instant::now() + DELETE_MAX;
    let mut deleted = 0;
    for topics in topics.chunks(DEDUP_WINDOW) {
        let messages = topics.iter().map(|topic| CallMessage::deletion(topic.to_string())).collect();
        let published = tokio::time::timeout_at(deadline, operator::publish_all(&admin, &caller, messages));
        let failure = match published.await {
            Ok(results) => {
                deleted += results.iter().flatten().count();
                results.into_iter().find_map(Result::err).map(|error| error.to_string())
            }
            Err(_) => Some("timed out".to_owned()),
        };
        if let Some(why) = failure {
            return Err(Problem::unavailable(format!(
                "only {deleted} of {records} records of the progress were deleted ({why}); repeat the command"
            )));
        }
    }
    Ok(ok(&DeletedGroup { group, topic }))
}

/// `GET /groups`: answers with the [`Groups`] of the whole cluster.
pub(super) async fn list(
    State(admin): State<Admin>,
    parameters: Result<Query<GroupsRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let (list, silent) = ask(&admin, query(parameters)?.group).await?;
    let member = |MemberRow { client, node, lanes }: &MemberRow| GroupMember {
        identity: client.into(),
        node: hex(node.node),
        lanes: *lanes,
    };
    let classes = admin.control.classes();
    let group = |(GroupName { name, topic, order }, row): (&GroupName, &GroupRow)| {
        let lag = list.lag(row, classes.as_deref());
        Group {
            group: name.clone(),
            topic: topic.clone(),
            unordered: *order == GroupOrder::Unordered,
            members: row.members.iter().map(member).collect(),
            lag: lag.messages,
            lag_is_upper_bound: lag.is_upper_bound,
        }
    };
    Ok(ok(&Groups {
        groups: list.groups.iter().map(group).collect(),
        truncated: list.is_truncated,
        silent_nodes: silent.into_iter().map(hex).collect(),
    }))
}

/// `None` unless all nodes have answered, because a part of the members would look like a failure of the
/// others.
pub(super) async fn for_metrics(admin: &Admin) -> Option<GroupList> {
    let (list, silent) = tokio::time::timeout(METRICS_WAIT_MAX, ask(admin, None)).await.ok()?.ok()?;
    silent.is_empty().then_some(list)
}

/// Returns the groups, and the nodes that did not answer.
async fn ask(admin: &Admin, name: Option<SmolStr>) -> Result<(GroupList, Vec<NodeId>), Problem> {
    let answer = admin
        .cluster
        .ask(|reply| Request::Query(multibeam_broker::commands::query::Query::Groups { name }, reply))
        .await;
    let ClusterAnswer { result: Some(QueryResult::Groups(list)), silent } =
        answer.map_err(Problem::unavailable)?
    else {
        return Err(Problem::no_node_answered());
    };
    Ok((list, silent))
}
