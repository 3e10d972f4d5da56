//! The commands `history`, `presence` and `presence_stats`, and the watch for joins and leaves. Each is a
//! subscription of its own, so the broker checks its rights and charges its user as for any other.

use super::channels::{channel_of, watch_of};
use super::codes::{self, final_error, temporary_error};
use super::history::History;
use super::presence::{Roster, USERS_MAX, Watch, own_info};
use super::tasks::Task;
use super::{Centrifuge, REPLY_MAX};
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::subscription::outgoing::Started;
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::centrifuge::{
    Error, HistoryRequest, PresenceResult, PresenceStatsResult, Response, error,
};
use multibeam_wire::limits::REQUESTS_IN_FLIGHT_MAX;
use multibeam_wire::{
    Cursors, ErrorCode, PRESENCE_PREFIX, PRESENCE_SUMMARY_SUFFIX, Replay, Start, Subscribe, SubscriptionId,
};
use smol_str::SmolStr;

/// The queries of one connection that may be in progress. An application may ask for the history of all its
/// channels at once.
const QUERIES_MAX: usize = REQUESTS_IN_FLIGHT_MAX;

const VALUES: Start<'static> = Start::Replay(Replay::Values, Cursors::new(&[]));

/// A command that waits for what its subscription reads.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) command: u32,
    pub(super) request: Option<RequestNumber>,
    pub(super) deadline: Time,
    channel: SmolStr,
    pub(super) reading: Reading,
}

#[derive(Debug)]
pub(super) enum Reading {
    History(Box<History>),
    Users(Roster),
    /// The number of users, once their summary has arrived. Unlike a list, it costs the same for any number.
    Count(Option<u32>),
}

impl Query {
    pub(super) fn handle_started(&mut self, started: &Started) {
        if let Reading::History(history) = &mut self.reading {
            history.handle_started(started);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let read = match &self.reading {
            Reading::History(history) => size_of::<History>() + history.bytes(),
            Reading::Users(roster) => roster.bytes(),
            Reading::Count(_) => 0,
        };
        self.channel.len() + read
    }
}

/// The filter for the values of the users of a channel.
fn users_of(channel: &str) -> String {
    format!("{PRESENCE_PREFIX}{channel}.*")
}

impl Centrifuge<'_> {
    pub(super) fn read_history(
        &mut self,
        id: ConnectionId,
        command: u32,
        request: &HistoryRequest,
        now: Time,
    ) -> Result<(), Error> {
        let history = History::new(request)?;
        self.begin_query(id, command, &request.channel, Reading::History(Box::new(history)), now)
    }

    pub(super) fn read_presence(
        &mut self,
        id: ConnectionId,
        command: u32,
        channel: &str,
        now: Time,
    ) -> Result<(), Error> {
        self.begin_query(id, command, channel, Reading::Users(Roster::default()), now)
    }

    pub(super) fn count_presence(
        &mut self,
        id: ConnectionId,
        command: u32,
        channel: &str,
        now: Time,
    ) -> Result<(), Error> {
        self.begin_query(id, command, channel, Reading::Count(None), now)
    }

    fn begin_query(
        &mut self,
        id: ConnectionId,
        command: u32,
        channel: &str,
        reading: Reading,
        now: Time,
    ) -> Result<(), Error> {
        codes::check_channel(channel)?;
        if self.connection(id).rare().tasks.queries() >= QUERIES_MAX {
            let message = format!("{QUERIES_MAX} requests for history or presence are in progress; retry");
            return Err(temporary_error(error::TOO_MANY_REQUESTS, message));
        }
        // An isolated node may lack the latest messages, and could not tell.
        if self.client(id).is_node_isolated() {
            return Err(codes::refusal(ErrorCode::Offline));
        }
        let Some(subscription) = self.next_id(id) else { return Ok(()) };
        if let Some(subscribed) = self.state[id.slot].channels.named(channel) {
            let shared = self.broker.share_subscription_token(id, subscribed.subscription, subscription, now);
            shared.map_err(codes::refusal)?;
        }
        let (topic, (start, cursor)) = match &reading {
            Reading::History(history) => (channel.to_owned(), history.start()),
            Reading::Users(_) => (users_of(channel), (VALUES, None)),
            Reading::Count(_) => {
                (format!("{PRESENCE_PREFIX}{channel}{PRESENCE_SUMMARY_SUFFIX}"), (VALUES, None))
            }
        };
        // A summary is only kept while it has readers who are present.
        let presence = matches!(reading, Reading::Count(_));
        let subscribe = Subscribe { subscription, topic: &topic, start, presence };
        let request = self.request(id, &subscribe, cursor.as_slice());
        let query = Query { command, request, deadline: now + REPLY_MAX, channel: channel.into(), reading };
        self.connection(id).put_task(subscription, Task::Query(query));
        Ok(())
    }

    /// Replies to a query if it is complete.
    pub(super) fn advance_query(&mut self, id: ConnectionId, subscription: SubscriptionId, now: Time) {
        let is_replayed = self.is_replayed(id, subscription, now);
        let Some(Task::Query(query)) = self.state[id.slot].task(subscription) else { return };
        let is_complete = match &query.reading {
            Reading::History(history) => history.is_complete(),
            Reading::Users(roster) => is_replayed || roster.is_partial,
            Reading::Count(count) => count.is_some(),
        };
        if !is_complete {
            return;
        }
        let Some(Task::Query(query)) = self.connection(id).take_task(subscription).map(|task| *task) else {
            unreachable!("the task is a query");
        };
        self.broker.discard_subscription(id, subscription);
        self.broker.turn().work += work::of_bytes(query.bytes());
        let response = match query.reading {
            Reading::History(history) => history.finish().map(Response::History),
            Reading::Users(roster) => self.list_users(id, &query.channel, roster).map(Response::Presence),
            Reading::Count(count) => {
                let users = count.unwrap_or(0);
                Ok(Response::PresenceStats(PresenceStatsResult { num_clients: users, num_users: users }))
            }
        };
        self.reply(id, query.command, response.unwrap_or_else(Response::Error));
    }

    fn list_users(&self, id: ConnectionId, channel: &str, roster: Roster) -> Result<PresenceResult, Error> {
        if roster.is_partial {
            let message = format!("the channel has more than {USERS_MAX} users; use presence_stats");
            return Err(final_error(error::LIMIT_EXCEEDED, message));
        }
        // Applications ask as soon as they have subscribed, which is before their own value is stored.
        let own = self.state[id.slot].channels.named(channel).map(|_| own_info(self.client(id)));
        let users = roster.into_infos().chain(own);
        Ok(PresenceResult { presence: users.map(|info| (info.client.clone(), info)).collect() })
    }

    /// Whether a subscription has started, and has read all values that were stored by then.
    fn is_replayed(&mut self, id: ConnectionId, subscription: SubscriptionId, now: Time) -> bool {
        let out = self.broker.outgoing(id, now);
        let mut cursors = out.cursors_of(subscription).peekable();
        let is_replayed = cursors.peek().is_some()
            && cursors.all(|cursor| !cursor.is_waiting && out.replay_end(cursor.sub).is_none());
        drop(cursors);
        let slots = out.client().cursor_slots();
        self.broker.turn().work += work::of_subscribers(slots);
        is_replayed
    }

    /// Subscribes the watch of a channel to the values of its users.
    pub(super) fn start_watch(
        &mut self,
        id: ConnectionId,
        channel: SubscriptionId,
        mut watch: Watch,
        now: Time,
    ) -> Result<(), ErrorCode> {
        let subscription = watch_of(channel);
        self.broker.share_subscription_token(id, channel, subscription, now)?;
        let topic = users_of(&watch.channel);
        let subscribe = Subscribe { subscription, topic: &topic, start: VALUES, presence: false };
        watch.request = self.request(id, &subscribe, &[]);
        self.connection(id).put_task(subscription, Task::Watch(watch));
        Ok(())
    }

    /// Notes the end of the values that a watch has begun with.
    pub(super) fn advance_watch(&mut self, id: ConnectionId, subscription: SubscriptionId, now: Time) {
        let task = self.state[id.slot].task(subscription);
        if !matches!(task, Some(Task::Watch(watch)) if watch.is_loading())
            || !self.is_replayed(id, subscription, now)
        {
            return;
        }
        let rare = self.connection(id).rare();
        let mut task = rare.tasks.take(subscription).expect("the watch exists");
        if let Task::Watch(watch) = &mut *task {
            watch.end_loading(&mut rare.replies);
        }
        rare.tasks.put(subscription, task);
    }

    /// Lets a watch read all values again, because it has missed changes.
    pub(super) fn reload_watch(&mut self, id: ConnectionId, subscription: SubscriptionId, now: Time) {
        let Some(Task::Watch(mut watch)) = self.connection(id).take_task(subscription).map(|task| *task)
        else {
            unreachable!("the task is a watch");
        };
        watch.begin_reload();
        self.broker.discard_subscription(id, subscription);
        let channel = channel_of(subscription);
        if let Err(code) = self.start_watch(id, channel, watch, now) {
            self.fail_channel(id, subscription, code, now);
        }
    }
}
