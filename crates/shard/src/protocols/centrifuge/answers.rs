//! Passes the answers of the broker to the commands, channels and tasks that wait for them.

use super::Centrifuge;
use super::tasks::Task;
use multibeam_broker::clients::requests::Answer;
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::centrifuge::{Empty, Response};
use multibeam_wire::{Cursor, ErrorCode, Subscribe, SubscriptionId};

impl Centrifuge<'_> {
    /// Asks the broker for a subscription, and returns the request to which its answer refers. A step before
    /// may have closed the client, which then gets none.
    pub(super) fn request(
        &mut self,
        id: ConnectionId,
        subscribe: &Subscribe<'_>,
        cursors: &[Cursor],
    ) -> Option<RequestNumber> {
        let client = self.client(id);
        let is_served = client.accepts_input() && !client.is_dismissed();
        is_served.then(|| self.broker.subscribe(id, subscribe, cursors))
    }

    /// Handles the next receipt or answer, of which there has to be one.
    pub(super) fn handle_answer(&mut self, id: ConnectionId, now: Time) {
        let mut out = self.broker.outgoing(id, now);
        let receipt = out.client().receipts().next().copied();
        if let Some(receipt) = receipt {
            out.receipts_sent(1);
            for index in 0..receipt.count {
                let command = self.take_publish(id, receipt.first.plus(index)).expect("the publish waits");
                self.reply(id, command, Response::Publish(Empty {}));
            }
            return;
        }
        match out.take_answer().expect("the client has an answer") {
            Answer::Refused { request, code, .. } => self.handle_refusal(id, request, code, now),
            Answer::Subscribed { subscription, .. } => self.handle_started(id, subscription, now),
            Answer::Unsubscribed { subscription, code } => self.fail(id, subscription, code, now),
            // The commands for these have not waited for them.
            Answer::Connected { .. }
            | Answer::Authorized
            | Answer::SubscriptionAuthorized { .. }
            | Answer::Results { .. } => {}
        }
    }

    /// The command of a publish that has its result now. `None` if the request is no publish.
    fn take_publish(&mut self, id: ConnectionId, request: RequestNumber) -> Option<u32> {
        let publishes = &mut self.connection(id).rare.as_mut()?.publishes;
        let index = publishes.iter().position(|(waiting, _)| *waiting == request)?;
        publishes.remove(index).map(|(_, command)| command)
    }

    fn handle_refusal(&mut self, id: ConnectionId, request: RequestNumber, code: ErrorCode, now: Time) {
        if let Some(command) = self.take_publish(id, request) {
            return self.reply_refusal(id, command, code);
        }
        let connection = &self.state[id.slot];
        let channel = connection.channels.iter().find(|channel| channel.request == Some(request));
        let of_task = || connection.rare.as_ref()?.tasks.with_request(request);
        let subscription = channel.map(|channel| channel.subscription).or_else(of_task);
        self.broker.turn().work += work::of_subscribers(connection.channels.len());
        // Otherwise the request was for a token, or its subscription has been ended since.
        if let Some(subscription) = subscription {
            self.fail(id, subscription, code, now);
        }
    }

    /// A subscription has started, or waits for a partition that is out of reach. After that, and after a
    /// split, it gets a further answer.
    fn handle_started(&mut self, id: ConnectionId, subscription: SubscriptionId, now: Time) {
        let connection = &mut self.state.connections[id.slot];
        let out = self.broker.outgoing(id, now);
        let Some(cursor) = out.cursors_of(subscription).next() else { return };
        let Some(started) = out.started(cursor.sub) else { return };
        let Some(mut task) = connection.take_task(subscription) else { return };
        match &mut *task {
            Task::Opening(opening) => {
                opening.handle_started(&started);
                connection.channels.share_name(subscription, &cursor.log.text);
            }
            Task::Query(query) => query.handle_started(&started),
            Task::Conflated | Task::Watch(_) => {}
        }
        connection.put_task(subscription, task);
        self.advance(id, subscription, now);
    }

    /// Completes the task of a subscription, if its last step has made that possible.
    pub(super) fn advance(&mut self, id: ConnectionId, subscription: SubscriptionId, now: Time) {
        match self.state[id.slot].task(subscription) {
            Some(&Task::Opening(opening)) => self.settle(id, subscription, opening, now),
            Some(Task::Query(_)) => self.advance_query(id, subscription, now),
            Some(Task::Watch(_)) => self.advance_watch(id, subscription, now),
            Some(Task::Conflated) | None => {}
        }
    }

    /// Answers the commands whose time is over.
    pub(super) fn expire_tasks(&mut self, id: ConnectionId, now: Time) {
        while let Some(subscription) = self.state[id.slot].rare.as_ref().and_then(|it| it.tasks.overdue(now))
        {
            self.fail(id, subscription, ErrorCode::Deadline, now);
        }
    }

    /// Ends a subscription of any kind with an error.
    pub(super) fn fail(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        code: ErrorCode,
        now: Time,
    ) {
        if let Some(Task::Query(query)) = self.state[id.slot].task(subscription) {
            let command = query.command;
            self.connection(id).take_task(subscription);
            self.broker.discard_subscription(id, subscription);
            self.reply_refusal(id, command, code);
        } else {
            self.fail_channel(id, subscription, code, now);
        }
    }
}
