//! `GET /topics`: the topics and filters of the cluster with the most subscribers or the most memory.

use super::api::query;
use super::problem::Problem;
use super::types::{TopicList, TopicLoad, TopicsRequest};
use super::why::hex;
use super::{Admin, no_answer, ok};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::response::Response;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::commands::topics::TopicRow;
use multibeam_model::class::ClassSet;
use multibeam_wire::TopicFilter;
use multibeam_wire::limits::TOPIC_BYTES_MAX;

/// Answers with a [`TopicList`]. A first query finds the names of the largest topics, and a second one sums
/// them over all nodes.
pub(super) async fn list(
    State(admin): State<Admin>,
    options: Result<UrlQuery<TopicsRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let TopicsRequest { prefix, order } = query(options)?;
    if prefix.len() > TOPIC_BYTES_MAX {
        return Err(Problem::malformed(format!("prefix must not be longer than {TOPIC_BYTES_MAX} bytes")));
    }
    let (QueryResult::Topics(largest), mut silent) =
        admin.ask_cluster(Query::LargestTopics { prefix, order }).await?
    else {
        return Err(no_answer());
    };
    let names = largest.rows.into_iter().map(|row| row.name).collect();
    let (QueryResult::Topics(mut list), also_silent) = admin.ask_cluster(Query::Topics { names }).await?
    else {
        return Err(no_answer());
    };
    list.keep_largest(order);
    silent.extend(also_silent);
    silent.sort_unstable();
    silent.dedup();
    let classes = admin.control.classes();
    Ok(ok(&TopicList {
        topics: list.rows.iter().filter_map(|row| describe(row, classes.as_deref())).collect(),
        truncated: largest.is_truncated,
        silent_nodes: silent.into_iter().map(hex).collect(),
    }))
}

/// `None` if the name, which may come from another node, is neither a topic nor a filter.
fn describe(row: &TopicRow, classes: Option<&ClassSet>) -> Option<TopicLoad> {
    TopicFilter::check(&row.name).ok()?;
    let is_filter = TopicFilter::has_wildcard(&row.name);
    let classes = classes.filter(|_| !is_filter);
    Some(TopicLoad {
        topic: row.name.clone(),
        filter: is_filter,
        class: classes
            .map(|classes| classes.class(classes.class_of(&row.name).0).pattern.as_str().to_owned()),
        subscribers: row.subscribers,
        messages: row.messages,
        bytes: row.bytes,
        newest_age_ms: row.newest_age_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_is_a_topic_or_a_filter_or_is_left_out() {
        let is_filter = |name: &str| {
            describe(&TopicRow { name: name.into(), ..TopicRow::default() }, None).map(|topic| topic.filter)
        };
        assert_eq!(["a.b", "a.*", "", "a..b"].map(is_filter), [Some(false), Some(true), None, None]);
    }
}
