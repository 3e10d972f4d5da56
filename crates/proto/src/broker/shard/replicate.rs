//! Commands of other threads, and distribution of messages to sessions and other shards.

use super::subscribe::Follow;
use super::{Shard, session_mut, touch};
use crate::broker::command::{Command, Message, TopicLogName, TopicLogState};
use crate::broker::config::ShardConfig;
use crate::broker::peer_message::PeerMessage;
use crate::broker::routes::Routes;
use crate::broker::session::Stall;
use crate::broker::stats::Stat;
use crate::broker::topic_log::{Arrival, Follower, Match, NextSent, TopicLog};
use crate::broker::topics::Full;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, ShardId, TopicLogId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{CloseCode, ErrorCode, Generation, Offset, Position};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Shard {
    /// Handles a command from another thread.
    pub fn command(&mut self, from: ShardId, command: Command, now: Time) {
        self.work += work::FRAME;
        if command.is_reply() {
            self.quotas.replied(from);
            if let Command::Followed { filter: true, .. } = command {
                self.searches[usize::from(from.0)] -= 1;
            }
            self.resume(from);
        }
        match command {
            Command::Publish(request) => self.store_all(from, request, now),
            Command::Published(request) => self.request_ended(request),
            Command::PublishWaits => self.late_awaited += 1,
            Command::PublishedLate(request) => {
                self.late_awaited -= 1;
                self.request_ended(request);
            }
            Command::Follow { topic_log, name, client } => {
                self.to_follow.push(Follow { from, topic_log, name, client, after: Position::default() });
            }
            Command::Followed { topic_log, result, .. } => self.followed(topic_log, result),
            Command::Append { topic_log, prev, message, waited_for } => {
                let Message { position, ingress, lent_at, ttl_ms, ref topic, ref body, .. } = *message;
                let arrival = Arrival { position, prev, ingress, ttl_ms, topic: Some(topic), body };
                self.appended(topic_log, arrival, lent_at);
                if let Some(client) = waited_for {
                    self.choose_turns(from, topic_log, client);
                }
            }
            Command::UseTurns { topic_log, name, client } => self.use_turns(from, topic_log, &name, client),
            Command::Unfollow { topic_log, name } => self.unfollow(from, topic_log, &name),
            Command::Lost { topic_log, to } => self.lost(topic_log, to),
            Command::Reachable { partition } => self.follow_reachable(partition),
            Command::BorrowAdmission => self.lend_admission(from, now),
            Command::LentAdmission(at) => self.admission.add_borrowed(at),
            Command::PeerLink { peer, link } => self.peer_link(peer, link, now),
            Command::FromPeer(messages) => self.receive_from_peer(from, messages, now),
            Command::SentToPeer(messages) => self.sent_to_peer(messages),
            Command::SendToPeer(_)
            | Command::HandledFromPeer(_)
            | Command::RoutesApplied { .. }
            | Command::Answer(..)
            | Command::SlowReplica { .. }
            | Command::Propose(_) => {}
            Command::Routes(routes) => {
                let epoch = routes.epoch;
                self.set_routes(routes, now);
                self.outbox.push_back((from, Command::RoutesApplied { epoch }));
            }
            Command::Probe { id } => self.outbox.push_back((from, Command::Probed { id })),
            Command::Probed { .. } => {}
            Command::Redirect(redirect) => self.set_redirect(redirect),
            Command::Balance { clients, to } => self.balance(clients, to),
            Command::Room(room) => self.set_room(&room),
            Command::SettingsChanged => {}
            Command::Ask(id, question) => self.handle_question(id, question),
            Command::Stop => self.stop(),
        }
    }

    /// Replaces the settings, including the keys for tokens. The classes stay, because they come with the routes.
    pub fn configure(&mut self, config: &ShardConfig) {
        self.set_access(config.access.clone());
        if !mutations::on(Mutation::ReloadIgnored) {
            self.config = ShardConfig { classes: Arc::clone(&self.config.classes), ..config.clone() };
        }
    }

    fn stop(&mut self) {
        self.stopping = true;
        for id in self.open_sessions() {
            self.close(id, CloseCode::Shutdown);
        }
    }

    /// Ids of all connections.
    pub(super) fn open_sessions(&self) -> Vec<ConnectionId> {
        let sessions = self.sessions.iter();
        sessions.map(|(slot, session)| ConnectionId { slot, generation: session.generation }).collect()
    }

    /// Sets how many commands the ring to `to` can take. Called at the start of each event loop iteration.
    pub fn set_quota(&mut self, to: ShardId, commands: usize) {
        if !self.quotas.set(to, commands) {
            return;
        }
        self.send_late_results(to);
        self.send_follow_requests(to);
        self.serve_lagging(to);
        self.resume(to);
    }

    /// Whether the shard has to be woken when the ring to `to` has a free place.
    #[must_use]
    pub fn wants_ring(&self, to: ShardId) -> bool {
        self.quotas.wants_ring(to)
    }

    /// Whether there is work for the next iteration even without an event.
    #[must_use]
    pub fn wants_turn(&self) -> bool {
        self.has_backlog() || (0..self.threads()).any(|to| self.quotas.wants_turn(ShardId(to as u16)))
    }

    /// Resumes waiting requests to `to`, only as many as there are places.
    fn resume(&mut self, to: ShardId) {
        self.send_follow_requests(to);
        let stalled = &mut self.stalled[usize::from(to.0)];
        let mut places = self.quotas.requests(to);
        while places > 0 {
            let Some(id) = stalled.pop_front() else { break };
            if let Some(session) = session_mut(&mut self.sessions, id)
                && session.stalled == Some(Stall::RingFull(to))
            {
                session.stalled = None;
                touch(&mut self.sessions, &mut self.touched, id);
                places -= 1;
            }
        }
        let wait = !stalled.is_empty() || self.has_follow_requests(to);
        self.quotas.requests_wait(to, wait);
    }

    /// Notifies the followers of a topic log of a new message, and its members after the last of consecutive ones.
    pub(super) fn notify(&mut self, slot: u32) {
        self.work += self.topics.at(slot).map_or(0, |topic_log| work::of_members(topic_log.members.len()));
        if let Some(other) = self.unnotified.replace(slot).filter(|other| *other != slot) {
            self.notify_members(other);
        }
        self.notify_followers(slot);
    }

    pub(super) fn notify_members(&mut self, slot: u32) {
        let Some(topic_log) = self.topics.at(slot) else { return };
        for member in &topic_log.members {
            let Some(session) = self.sessions.at_mut(member.slot) else { continue };
            let waiting = session.subscriptions.at(member.sub).is_none_or(|sub| sub.is_waiting());
            if !waiting && session.subscriptions.push_pending(member.sub) && !session.touched {
                session.touched = true;
                self.touched.push_back(ConnectionId { slot: member.slot, generation: session.generation });
            }
        }
    }

    /// Sends the new message to followers on other shards while the rings have places. Followers that were up
    /// to date join the queue of lagging ones; the others are already in it.
    fn notify_followers(&mut self, slot: u32) {
        let Some(topic_log) = self.topics.at(slot) else { return };
        if topic_log.followers().is_empty() {
            return;
        }
        let newest = topic_log.next_index() - 1;
        let mut at = 0;
        while let Some(follower) =
            self.topics.at(slot).and_then(|topic_log| topic_log.followers().get(at)).copied()
        {
            if follower.next_index == newest {
                self.fall_behind(slot, follower.shard);
                self.serve_lagging(follower.shard);
            }
            at += 1;
        }
    }

    /// Notifies the members and followers of a topic log that messages are lost, or that a new generation begins.
    pub(super) fn notify_lost(&mut self, slot: u32) {
        self.notify_members(slot);
        let Some(topic_log) = self.topics.at(slot) else { return };
        self.work += work::of_members(topic_log.members.len());
        for to in topic_log.followers().iter().map(|follower| follower.shard).collect::<Vec<_>>() {
            self.fall_behind(slot, to);
            self.serve_lagging(to);
        }
    }

    /// A followed topic log has lost its messages up to a position.
    pub(super) fn lost(&mut self, id: TopicLogId, to: Position) {
        let Some(slot) = self.topics.slot(id) else {
            return self.stats.add(Stat::StaleCommands, 1);
        };
        let last = self.topics.at(slot).map(TopicLog::last);
        if last.is_some_and(|last| last.generation < to.generation) {
            self.topics.restart(slot, to.generation);
        }
        let (Some(topic_log), true) = (self.topics.at(slot), to.offset > Offset(0)) else {
            return self.notify_lost(slot);
        };
        let (prev, is_new) = (topic_log.last().offset, topic_log.last() < to);
        if is_new && topic_log.filter {
            // Its subscriptions can still read what is before it.
            self.topics.append_match(slot, Match::missing(to.offset, prev));
        } else if is_new {
            self.topics.lose(slot, to.offset);
        }
        self.notify_lost(slot);
    }

    /// Applies new cluster metadata to all partitions of this home shard.
    fn set_routes(&mut self, routes: Arc<Routes>, now: Time) {
        if let Some(classes) = &routes.classes {
            self.set_classes(classes, now);
        }
        let is_own = |partition: &PartitionId| partition.home(self.setup.shards) == self.setup.id;
        let mut partitions: BTreeSet<PartitionId> = routes.ids().filter(is_own).collect();
        partitions.extend(self.topics.partition_ids());
        if routes.revoked != self.topics.routes().revoked {
            self.begin_revocation_check();
        }
        if routes.members != self.topics.routes().members {
            self.note_gone_nodes(&routes, now);
            self.groups.reassign_all(now);
        }
        self.topics.set_routes(routes);
        for partition in partitions {
            if self.topics.update_partition(partition, now) {
                self.switching.push_back((partition, 0));
            }
            self.renew_upstream(partition);
            self.queue_commit(partition);
        }
        let mut handing_over = std::mem::take(&mut self.handing_over);
        handing_over
            .retain(|id| self.topics.partition(*id).is_some_and(|known| known.replication.is_handing_over()));
        self.handing_over = handing_over;
        self.handle_peer_input(now);
    }

    /// Adds a follower to the queue of lagging ones.
    fn fall_behind(&mut self, slot: u32, to: ShardId) {
        let Some(topic_log) = self.topics.at_mut(slot) else { return };
        if let Some(follower) = topic_log.followers_mut().iter_mut().find(|follower| follower.shard == to)
            && !follower.queued
        {
            follower.queued = true;
            let follower = *follower;
            if self.is_peer(to) {
                self.queue_for_peer(slot, to);
            } else {
                self.lagging[usize::from(to.0)].push(&self.topics, slot, &follower);
            }
        }
    }

    /// Sends messages to the lagging followers on `to`, in turn, while the ring has places.
    fn serve_lagging(&mut self, to: ShardId) {
        if self.is_peer(to) {
            // Its messages are sent at the end of the turn.
            return;
        }
        while let Some(lagging) = self.lagging[usize::from(to.0)].pop() {
            let Some((slot, at)) = lagging.find(&self.topics) else { continue };
            let next = self.topics.next_sent(slot, at);
            let Some(topic_log) = self.topics.at_mut(slot) else { continue };
            let follower = topic_log.followers()[at];
            let Some(next) = next else {
                topic_log.caught_up(at);
                continue;
            };
            if !self.quotas.take(to) {
                self.stats.add(Stat::RingFull, u64::from(matches!(next, NextSent::Message(_))));
                self.lagging[usize::from(to.0)].put_back(lagging);
                break;
            }
            let has_more = topic_log.sent(at, next);
            let index = match next {
                NextSent::Lost(lost) => {
                    if has_more {
                        self.lagging[usize::from(to.0)].put_back(lagging);
                    }
                    self.outbox.push_back((to, Command::Lost { topic_log: follower.topic_log, to: lost }));
                    continue;
                }
                NextSent::Message(index) => index,
            };
            if has_more {
                self.lagging[usize::from(to.0)].push(&self.topics, slot, &follower);
            }
            let Some(topic_log) = self.topics.at(slot) else { continue };
            let Some((entry, delivery)) = self.topics.message(topic_log, index) else { continue };
            let partition = topic_log.partition;
            let message = self.message_pool.lend(partition, topic_log.filter, entry, &delivery, self.now);
            self.work += work::FOLLOWER;
            let (topic_log, prev, waited_for) = (follower.topic_log, delivery.prev, lagging.waits_for);
            self.outbox.push_back((to, Command::Append { topic_log, prev, message, waited_for }));
        }
    }

    /// A followed topic log has waited for the turn of `current`. Asks for those of its subscriber with the fewest
    /// subscriptions, which come round most often.
    fn choose_turns(&mut self, home: ShardId, id: TopicLogId, current: u32) {
        let Some(topic_log) = self.topics.slot(id).and_then(|slot| self.topics.at(slot)) else { return };
        self.work += work::of_members(topic_log.members.len());
        let places = |client| self.sessions.at(client).map_or(usize::MAX, |it| it.subscriptions.places());
        let clients = topic_log.members.iter().map(|member| member.slot);
        if let Some(client) = clients.min_by_key(|client| (places(*client), *client != current))
            && client != current
            && !mutations::on(Mutation::TurnsOfFirstClient)
            && self.quotas.take_first(home)
        {
            self.outbox
                .push_back((home, Command::UseTurns { topic_log: id, name: topic_log.name(), client }));
        }
    }

    fn use_turns(&mut self, from: ShardId, theirs: TopicLogId, name: &TopicLogName, client: u32) {
        let is_meant = |follower: &Follower| follower.shard == from && follower.topic_log == theirs;
        for slot in [self.topics.find_name(name), self.topics.find_proxied(name)].into_iter().flatten() {
            if let Some(topic_log) = self.topics.at_mut(slot)
                && let Some(at) = topic_log.followers().iter().position(is_meant)
            {
                topic_log.followers_mut()[at].client = client;
            }
        }
    }

    /// Handles the next message of a followed topic log.
    pub(super) fn appended(&mut self, id: TopicLogId, arrival: Arrival<'_>, stored_at: Time) {
        let Some(slot) = self.topics.slot(id) else {
            return self.stats.add(Stat::StaleCommands, 1);
        };
        let Some(topic_log) = self.topics.at(slot) else { return };
        let (mut last, filter, is_proxied) = (topic_log.last(), topic_log.filter, topic_log.is_proxied);
        if arrival.position <= last && !mutations::on(Mutation::OldMessagePassedOn) {
            // Another replica sends it again: it has committed it later than the one before.
            return;
        }
        if is_proxied && arrival.position.generation > last.generation {
            // Another node is never trusted so far that its messages could end this one.
            last = Position { generation: arrival.position.generation, offset: Offset(0) };
            self.topics.restart(slot, last.generation);
        }
        let is_ignored = is_proxied && mutations::on(Mutation::ProxyChainIgnored);
        let arrival = Arrival {
            prev: if is_ignored { last.offset } else { arrival.prev.max(last.offset) },
            topic: arrival.topic.filter(|_| filter),
            ..arrival
        };
        if filter {
            self.topics.append_relayed(slot, &arrival);
        } else {
            self.topics.append(slot, &arrival);
        }
        self.work += work::of_bytes(arrival.body.len());
        self.begin_trace(slot, arrival.topic, stored_at);
        self.topics.keep_within_budget();
        self.notify(slot);
    }

    /// Opens a topic log on this home shard.
    pub(super) fn open_home(&mut self, name: &TopicLogName) -> Result<u32, Full> {
        self.topics.open_home(name, self.setup.id, self.config.topics_max)
    }

    /// Adds a follower to a topic log of this home shard, and answers with its state. The answer waits until that is
    /// known.
    pub(super) fn follow(&mut self, follow: Follow) {
        let name = &follow.name;
        let is_peer = self.is_peer(follow.from);
        if !self.is_placed(name) || (is_peer && self.topics.is_proxy(name.partition)) {
            return self.to_follow.push(follow);
        }
        if !is_peer && self.is_unreachable(name) {
            self.to_notify.insert((name.partition, follow.from));
            if let Some(slot) = self.topics.find_proxied(name) {
                self.readers_left(slot);
            }
            return self.answer_follow(&follow, Err(ErrorCode::Offline));
        }
        // What a node has followed before, it may follow at another one too.
        let continues =
            follow.after.generation > Generation(0) && !mutations::on(Mutation::ContinuationRefused);
        let topics_max = if continues { usize::MAX } else { self.config.topics_max };
        let result = match self.open_within(name, topics_max) {
            Err(Full) => Err(ErrorCode::TopicsMax),
            Ok(slot) if self.topics.at(slot).is_some_and(|topic_log| topic_log.generation().0 == 0) => {
                return self.to_follow.push(follow);
            }
            Ok(slot) if self.topics.at(slot).is_some_and(|topic_log| topic_log.is_searched) => {
                return self.awaiting_search.push(follow);
            }
            Ok(slot) => {
                let newest = self.newest(name.partition);
                Ok(TopicLogState { newest, ..self.add_follower(slot, &follow) })
            }
        };
        self.answer_follow(&follow, result);
        self.serve_lagging(follow.from);
    }

    pub(super) fn answer_follow(&mut self, follow: &Follow, result: Result<TopicLogState, ErrorCode>) {
        let Follow { from, topic_log, ref name, .. } = *follow;
        if self.is_peer(from) {
            let result = result.map_err(|code| code as u16);
            self.answer_peer(from, name.partition, PeerMessage::Followed { topic_log, result });
        } else {
            self.outbox.push_back((from, Command::Followed { topic_log, filter: name.filter, result }));
        }
    }

    fn add_follower(&mut self, slot: u32, follow: &Follow) -> TopicLogState {
        let Follow { from, topic_log: theirs, client, after, .. } = *follow;
        let (is_new, is_peer) = (after.generation == Generation(0), self.is_peer(from));
        if !is_new {
            // It repeats its request, on another link or for a newer state.
            self.remove_follower(slot, from, theirs);
        }
        // Commands arrive in order, and a shard unfollows before it follows with another topic log. Another node may not.
        let followers = self.topics.at(slot).map_or(&[][..], TopicLog::followers);
        let other = followers.iter().find(|follower| follower.shard == from && follower.topic_log != theirs);
        if let Some(other) = other.map(|follower| follower.topic_log) {
            debug_assert!(is_peer, "{from:?} follows {} twice", follow.name.text);
            self.remove_follower(slot, from, other);
        }
        let Some(topic_log) = self.topics.at_mut(slot) else { unreachable!("opened by the caller") };
        let state = topic_log.state();
        match topic_log.followers().iter().find(|follower| follower.shard == from) {
            Some(_) => {}
            None => {
                let begins_late = if is_new { Mutation::ReplayOmitted } else { Mutation::FollowedFromEnd };
                let after = if is_peer && mutations::on(begins_late) { topic_log.last() } else { after };
                // Its state says what was evicted before.
                let sent = if is_new { topic_log.lost().max(topic_log.first_prev()) } else { after };
                let next_index = topic_log.index_after(after);
                let follower =
                    Follower { shard: from, topic_log: theirs, client, sent, next_index, queued: false };
                topic_log.followers_mut().push(follower);
                if topic_log.next_sent(&follower).is_some() {
                    self.fall_behind(slot, from);
                }
            }
        }
        state
    }

    /// Removes a follower. The queue of lagging ones skips it.
    fn remove_follower(&mut self, slot: u32, from: ShardId, theirs: TopicLogId) {
        let Some(topic_log) = self.topics.at_mut(slot) else { return };
        let is_meant = |follower: &Follower| follower.shard == from && follower.topic_log == theirs;
        if let Some(at) = topic_log.followers().iter().position(is_meant) {
            topic_log.followers_mut().swap_remove(at);
        }
    }

    pub(super) fn unfollow(&mut self, from: ShardId, theirs: TopicLogId, name: &TopicLogName) {
        // The answer that still waits has a reserved slot, so it is sent.
        let is_same = |follow: &Follow| (follow.from, follow.topic_log) == (from, theirs);
        let mut ended = Vec::new();
        for awaiting in [&mut self.awaiting_search, &mut self.to_follow] {
            // A request may have been repeated.
            while let Some(at) = awaiting.iter().position(is_same) {
                ended.push(awaiting.swap_remove(at));
            }
        }
        for follow in ended {
            self.answer_follow(&follow, Err(ErrorCode::SubscriptionUnknown));
        }
        for slot in [self.topics.find_name(name), self.topics.find_proxied(name)].into_iter().flatten() {
            self.remove_follower(slot, from, theirs);
            let idle = self.topics.at(slot).is_some_and(TopicLog::idle);
            if idle {
                self.readers_left(slot);
            } else {
                self.topics.touch(slot);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::config::ShardConfig;
    use crate::broker::lagging::HEAD_MAX;
    use crate::broker::replication::Entry;
    use crate::broker::shard::ShardSetup;
    use crate::ids::Replica;

    /// How many messages pass the ring before that of a neighbour, after two publishes that match 2,000 filters of one client.
    fn sent_before_neighbour() -> usize {
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let setup = ShardSetup { id: ShardId(0), shards: 2, routes, seed: 1 };
        let (mut shard, now, reader) =
            (Shard::new(ShardConfig::default(), setup), Time(1_000_000), ShardId(1));
        let classes = Arc::clone(&shard.config.classes);
        let mut topics = (0..).map(|n| format!("t{n}{}", ".a".repeat(11)));
        let flooded = topics.find(|topic| classes.partition_of(topic).home(2) == ShardId(0)).unwrap();
        let partition = classes.partition_of(&flooded);
        let quiet = topics.find(|topic| classes.partition_of(topic) == partition).unwrap();
        let overlapping = |slot: u32| {
            let levels = flooded.split('.').enumerate();
            let levels = levels.map(|(at, level)| if (slot << 1) >> at & 1 == 1 { "*" } else { level });
            levels.collect::<Vec<_>>().join(".")
        };
        for slot in 0..=2000 {
            let (text, client) = if slot == 0 { (quiet.clone(), 0) } else { (overlapping(slot), 1) };
            let name = TopicLogName { text: text.into(), partition, filter: slot > 0 };
            shard.command(
                reader,
                Command::Follow { topic_log: TopicLogId { slot, generation: 1 }, name, client },
                now,
            );
            shard.turn_started(Time(0));
            shard.commit_publishes(true, now);
        }
        for (number, topic) in (1..).zip([&flooded, &flooded, &quiet]) {
            let entry = Arc::new(Entry { number, topic: topic.into(), ..Entry::default() });
            shard.topics.partition_mut(partition, now).replication.append(entry, now).unwrap();
            shard.queue_commit(partition);
            shard.turn_started(Time(0));
            shard.commit_publishes(true, now);
        }
        let mut sent = Vec::new();
        for _ in 0..50 {
            shard.turn_started(Time(0));
            shard.set_quota(reader, 100);
            while let Some((_, command)) = shard.poll_command() {
                if let Command::Append { topic_log, .. } = command {
                    sent.push(topic_log.slot);
                }
            }
        }
        assert_eq!(sent.len(), 4001);
        sent.iter().position(|slot| *slot == 0).unwrap()
    }

    #[test]
    fn clients_take_turns_in_a_full_ring() {
        assert_eq!(sent_before_neighbour(), HEAD_MAX + 1);
        mutations::activate(Some(Mutation::RingNotShared));
        let before = sent_before_neighbour();
        mutations::activate(None);
        assert_eq!(before, 2000);
    }

    /// All in one turn, as when a client subscribes twice with a cursor that is ahead, leaves, and comes back.
    #[test]
    fn shard_that_has_repeated_its_request_can_leave_and_follow_again() {
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let setup = ShardSetup { id: ShardId(0), shards: 2, routes, seed: 1 };
        let (mut shard, now, reader) =
            (Shard::new(ShardConfig::default(), setup), Time(1_000_000), ShardId(1));
        let classes = Arc::clone(&shard.config.classes);
        let mut topics = (0..).map(|n| format!("a.{n}"));
        let text = topics.find(|topic| classes.partition_of(topic).home(2) == ShardId(0)).unwrap();
        let partition = classes.partition_of(&text);
        let name = TopicLogName { text: text.into(), partition, filter: false };
        let id = |slot| TopicLogId { slot, generation: 1 };
        let follow = |slot| Command::Follow { topic_log: id(slot), name: name.clone(), client: 0 };
        let unfollow = Command::Unfollow { topic_log: id(0), name: name.clone() };
        for command in [follow(0), follow(0), unfollow, follow(1)] {
            shard.command(reader, command, now);
        }
        shard.commit_publishes(true, now);
        let slot = shard.topics.find_name(&name).unwrap();
        let followers = shard.topics.at(slot).unwrap().followers();
        assert_eq!(followers.iter().map(|follower| follower.topic_log).collect::<Vec<_>>(), [id(1)]);
        let answers = std::iter::from_fn(|| shard.poll_command());
        assert_eq!(answers.filter(|(_, command)| command.is_reply()).count(), 3);
    }

    /// Of 200 filters, every other one is a message ahead.
    #[test]
    fn filters_at_different_messages_share_their_copies() {
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let setup = ShardSetup { id: ShardId(1), shards: 2, routes, seed: 1 };
        let (mut shard, now) = (Shard::new(ShardConfig::default(), setup), Time(1_000_000));
        let (partition, mut lent) = (PartitionId::default(), Vec::new());
        for number in 0..200 {
            let name = TopicLogName { text: format!("*.{number}").into(), partition, filter: true };
            let slot = shard.topics.open_follower(&name, ShardId(0), false, 1000).unwrap();
            let id = shard.topics.id(slot);
            shard.topics.at_mut(slot).unwrap().pending_replies = 1;
            shard.followed(id, Ok(TopicLogState { generation: Generation(1), ..TopicLogState::default() }));
            let (position, body) = (Position::new(1, 1 + number % 2), &[number as u8 % 2; 8000]);
            shard.appended(
                id,
                Arrival { position, prev: Offset(0), ingress: now, ttl_ms: 0, topic: Some("a.1"), body },
                now,
            );
            let (entry, delivery) = shard.topics.message(shard.topics.at(slot).unwrap(), 0).unwrap();
            lent.push(shard.message_pool.lend(partition, true, entry, &delivery, now));
            assert_eq!(lent.last().unwrap().body, body);
        }
        let copies: BTreeSet<_> = lent.iter().map(Arc::as_ptr).collect();
        assert_eq!((shard.topics.messages(), copies.len()), (2, 2));
    }

    /// Its home shard has evicted the last message, which it never sent.
    #[test]
    fn filter_keeps_earlier_messages_when_the_last_one_is_lost() {
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let setup = ShardSetup { id: ShardId(1), shards: 2, routes, seed: 1 };
        let (mut shard, now) = (Shard::new(ShardConfig::default(), setup), Time(1_000_000));
        let (text, partition) = ("a.*".into(), PartitionId::default());
        let name = TopicLogName { text, partition, filter: true };
        let slot = shard.topics.open_follower(&name, ShardId(0), false, 10).unwrap();
        let (id, generation) = (shard.topics.id(slot), Generation(1));
        shard.topics.at_mut(slot).unwrap().pending_replies = 1;
        let state = TopicLogState { generation, ..TopicLogState::default() };
        shard.followed(id, Ok(state));
        let arrival = |offset| Arrival {
            position: Position { generation, offset: Offset(offset) },
            prev: Offset(offset - 1),
            ingress: now,
            ttl_ms: 0,
            topic: Some("a.1"),
            body: b"x",
        };
        shard.appended(id, arrival(1), now);
        shard.lost(id, arrival(2).position);
        let next = |shard: &Shard, cursor| {
            let topic_log = shard.topics.at(slot).unwrap();
            let cursor = topic_log.position(Offset(cursor));
            let step = shard.topics.next_step(topic_log, cursor, topic_log.index_after(cursor), now).unwrap();
            (step.gap.map(|(to, _)| to.offset), step.message)
        };
        assert_eq!(next(&shard, 0), (None, Some(0)));
        assert_eq!(next(&shard, 1), (Some(Offset(2)), None));
        shard.appended(id, arrival(3), now);
        assert_eq!(next(&shard, 1), (Some(Offset(2)), Some(2)));
    }
}
