//! Publishes for the commands of operators: notices, purges and the deletion of groups.

use super::Admin;
use super::api::NotConfirmed;
use super::caller::Caller;
use multibeam_broker::commands::call::CallMessage;
use multibeam_broker::commands::command::Stored;
use multibeam_broker::http::Receipt;

/// Publishes one message, as [`publish_all`] does.
pub(super) async fn publish(
    admin: &Admin,
    caller: &Caller,
    message: CallMessage,
) -> Result<Receipt, NotConfirmed> {
    let topic = message.topic.clone();
    let result = publish_all(admin, caller, vec![message]).await.pop();
    let Stored { partition, position, replicas } = result.expect("one message has one result")?;
    Ok(Receipt::new(topic, partition, position, replicas.into()))
}

/// Publishes messages with the rights of the node, for a caller that is allowed to run the command. Returns
/// the result of each.
pub(super) async fn publish_all(
    admin: &Admin,
    caller: &Caller,
    messages: Vec<CallMessage>,
) -> Vec<Result<Stored, NotConfirmed>> {
    let count = messages.len();
    let refused = |reason| vec![Err(NotConfirmed::NotStored(reason)); count];
    // Without a lease, the messages would only wait for their deadline, and their outcome would be unknown.
    if let Some(reason) = admin.no_lease_reason().await {
        return refused(reason);
    }
    let bytes = messages.iter().map(|it| size_of::<CallMessage>() + it.topic.len() + it.body.len()).sum();
    match caller.charge(bytes) {
        Ok(charge) => admin.calls.publish_as_node(messages, Some(charge)).await,
        Err(problem) => refused(problem.body.error),
    }
}
