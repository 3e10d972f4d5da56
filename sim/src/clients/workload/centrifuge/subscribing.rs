//! Subscribes as Centrifugo's SDKs do. Now and then its application also reads history, or leaves a channel
//! and returns at once.

use super::channel::{Channel, PageRequest, State};
use super::connection::{Connection, Incoming};
use super::{CentrifugeClient, Retry, renewal_time};
use crate::clients::workload::subscriber::wait_while_slow;
use crate::plan::Channels;
use multibeam_wire::centrifuge::{
    ChannelRequest, ConnectResult, Event, Push, Request, Response, SubRefreshRequest, SubscribeRequest,
    SubscribeResult, error, unsubscribe,
};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two actions of the application.
const ACTION_PAUSE_MS: RangeInclusive<u64> = 200..=2_000;

struct Subscriber {
    client: CentrifugeClient,
    /// Index among the subscribers.
    index: usize,
    way: Channels,
    channels: Vec<Channel>,
    acts_at: Instant,
}

/// A command for the channel with this index.
type Call = (usize, Method);

#[derive(Clone, Copy, Debug)]
enum Method {
    Subscribe,
    Unsubscribe,
    Renew,
    History(PageRequest),
}

/// Runs until the process is killed.
pub(in crate::clients::workload) async fn subscribe(
    mut client: CentrifugeClient,
    index: usize,
    way: Channels,
) {
    let subscriptions = client.shared.subscriptions_of(index);
    let names = subscriptions.iter().map(|(_, name)| name.clone()).collect();
    match way {
        Channels::Plain => client.rights.subscribe = names,
        Channels::WithTokens => {}
        Channels::ServerSide => client.rights.topics = names,
    }
    let channel = |(subscription, name)| Channel::new(&client, subscription, name);
    let channels = subscriptions.into_iter().map(channel).collect();
    let mut subscriber = Subscriber { client, index, way, channels, acts_at: Instant::now() };
    loop {
        let positions = subscriber.server_side_positions();
        let (connection, result) = subscriber.client.connect(&positions).await;
        subscriber.handle_connected(&result);
        subscriber.serve(connection).await;
        sleep(subscriber.client.backoff()).await;
    }
}

impl Subscriber {
    fn server_side_positions(&self) -> BTreeMap<String, SubscribeRequest> {
        let channels = self.channels.iter().filter(|_| self.way == Channels::ServerSide);
        let begun = channels.map(|channel| channel.request(&self.client)).filter(|request| request.recover);
        begun.map(|mut request| (std::mem::take(&mut request.channel), request)).collect()
    }

    fn handle_connected(&mut self, result: &ConnectResult) {
        for channel in &mut self.channels {
            if self.way != Channels::ServerSide {
                channel.state = State::Waiting(Instant::now());
            } else if let Some(own) = result.subs.get(&channel.name) {
                channel.handle_subscribed(&self.client, own);
            } else if channel.position(&self.client).is_none() {
                // Its partition is out of reach, and a push announces it later.
                channel.state = State::Subscribing;
            } else {
                // The SDKs forget its position.
                self.client.give_up("server-side subscription", result);
            }
        }
    }

    /// Runs until the connection is lost.
    async fn serve(&mut self, mut connection: Connection<Call>) {
        let handle_ms = self.client.shared.plan.workload.subscribers[self.index].handle_ms;
        loop {
            // The SDKs call the application on the thread that also answers the pings.
            wait_while_slow(&self.client.shared, self.index).await;
            self.send_due(&mut connection);
            let until = self.channels.iter().filter_map(Channel::due_at).fold(self.acts_at, Instant::min);
            match connection.poll(&mut self.client, until).await {
                Incoming::Push(push) => {
                    self.handle_push(&push);
                    if handle_ms > 0 {
                        sleep(Duration::from_millis(self.client.random.range(0..=handle_ms))).await;
                    }
                }
                Incoming::Reply(call, response) => self.handle_reply(call, response),
                Incoming::TimedOut((_, Method::Subscribe | Method::Unsubscribe)) | Incoming::Lost => return,
                Incoming::TimedOut((index, Method::Renew)) => self.renew_later(index),
                Incoming::TimedOut((_, Method::History(_))) | Incoming::Nothing => {}
            }
        }
    }

    fn send_due(&mut self, connection: &mut Connection<Call>) {
        let now = Instant::now();
        for (index, channel) in self.channels.iter_mut().enumerate() {
            if channel.due_at().is_none_or(|at| now < at) {
                continue;
            }
            if channel.is_subscribed() {
                channel.state = State::Subscribed { renews_at: None };
                channel.fetch_token(&self.client);
                let request =
                    SubRefreshRequest { channel: channel.name.clone(), token: channel.token_text() };
                connection.call((index, Method::Renew), Request::SubRefresh(request));
                continue;
            }
            if self.way == Channels::WithTokens && channel.token.is_none() {
                channel.fetch_token(&self.client);
            }
            channel.state = State::Subscribing;
            connection.call((index, Method::Subscribe), Request::Subscribe(channel.request(&self.client)));
        }
        if now >= self.acts_at {
            self.acts_at = now + Duration::from_millis(self.client.random.range(ACTION_PAUSE_MS));
            self.act(connection);
        }
    }

    fn act(&mut self, connection: &mut Connection<Call>) {
        let index = self.client.random.length(0..=self.channels.len() - 1);
        let channel = &mut self.channels[index];
        if !channel.is_subscribed() {
            return;
        }
        if self.way != Channels::ServerSide && self.client.random.chance(20) {
            channel.state = State::Leaving;
            let request = ChannelRequest { channel: channel.name.clone() };
            connection.call((index, Method::Unsubscribe), Request::Unsubscribe(request));
        } else {
            let (page, request) = channel.draw_page(&mut self.client);
            connection.call((index, Method::History(page)), Request::History(request));
        }
    }

    fn handle_push(&mut self, push: &Push) {
        let channel = self.channels.iter_mut().find(|channel| channel.name == push.channel);
        match (channel, &push.event) {
            (Some(channel), Some(Event::Publication(publication))) => {
                channel.handle_publication(&self.client, publication);
            }
            (Some(channel), Some(Event::Subscribe(start)))
                if self.way == Channels::ServerSide && !channel.is_subscribed() =>
            {
                let result = SubscribeResult {
                    recoverable: start.recoverable,
                    positioned: start.positioned,
                    epoch: start.epoch.clone(),
                    offset: start.offset,
                    ..SubscribeResult::default()
                };
                channel.handle_subscribed(&self.client, &result);
            }
            // The SDKs never repeat a server-side subscription.
            (Some(_), Some(Event::Unsubscribe(ending)))
                if unsubscribe::is_final(ending.code) || self.way == Channels::ServerSide =>
            {
                self.client.give_up("subscription", push);
            }
            (Some(channel), Some(Event::Unsubscribe(_))) => {
                if channel.is_subscribed() {
                    self.client.shared.count("centrifuge_resubscribed");
                    channel.state = State::Waiting(Instant::now());
                }
            }
            _ => self.client.blame(&format!("{push:?}, for which it has not asked")),
        }
    }

    fn handle_reply(&mut self, (index, method): Call, response: Response) {
        let channel = &mut self.channels[index];
        match (method, response) {
            (Method::Subscribe, Response::Subscribe(result)) => {
                channel.handle_subscribed(&self.client, &result)
            }
            (Method::Subscribe, Response::Error(refusal)) => {
                if self.client.handle_refusal("subscription", &refusal) == Retry::WithNewToken {
                    channel.token = None;
                }
                channel.state = State::Waiting(Instant::now() + self.client.backoff());
            }
            (Method::Unsubscribe, Response::Unsubscribe(_)) => channel.state = State::Waiting(Instant::now()),
            // The subscription has ended since the token was sent.
            (Method::Renew, _) if !channel.is_subscribed() => {}
            (Method::Renew, Response::SubRefresh(result)) => {
                self.client.shared.count("centrifuge_token_renewed");
                channel.state = State::Subscribed { renews_at: renewal_time(result.expires, result.ttl) };
            }
            (Method::Renew, Response::Error(refusal)) => {
                self.client.check_temporary("subscription", &refusal);
                self.renew_later(index);
            }
            (Method::History(request), Response::History(page)) => {
                channel.handle_page(&self.client, request, page)
            }
            (Method::History(_), Response::Error(refusal))
                if refusal.code == error::UNRECOVERABLE_POSITION =>
            {
                channel.handle_lost_page(&self.client);
            }
            // The right to the history comes with the token of the subscription, and may have ended with it.
            (Method::History(_), Response::Error(refusal))
                if refusal.temporary
                    || (refusal.code == error::PERMISSION_DENIED && self.way == Channels::WithTokens) => {}
            (_, other) => self.client.blame(&format!("{other:?} for {method:?} in {}", channel.name)),
        }
    }

    fn renew_later(&mut self, index: usize) {
        if let State::Subscribed { renews_at } = &mut self.channels[index].state {
            renews_at.get_or_insert(Instant::now() + self.client.renewal_backoff());
        }
    }
}
