//! [`Session`]: the state of an MQTT session. It has no messages. For each subscription it has a cursor in
//! each partition, and for each packet in flight the position of its message. A session that is resumed finds
//! these messages in the topic logs again.
//!
//! Native subscriptions deliver the messages of an MQTT subscription, and a `source` is the id of one. The
//! MQTT subscription with the number `n` has the `source` `2n` for its filter. If that ends with `/#`, it
//! also has `2n+1` for the parent level, which the native wildcard does not match.

mod filter_index;
mod in_flight;
mod overlaps;
mod received;
mod splits;

pub(super) use in_flight::{Acknowledged, InFlight, Packet, ResumePoint, Stage};
pub(super) use overlaps::can_overlap;
pub(super) use received::Received;
pub(super) use splits::Heir;

use super::session_event::Resumed;
use filter_index::FilterIndex;
use multibeam_broker::log::patch;
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::subscription::outgoing::CursorView;
use multibeam_broker::turn::work;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_wire::mqtt::{Options, Qos, names};
use multibeam_wire::{Offset, Position, SubscriptionId};
use overlaps::Overlaps;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The subscription that is told of the gaps in the others.
pub(super) const GAP_FILTER: &str = "$gap";

/// The number of a subscription gives two native ids, so it stays below this.
const NUMBER_LIMIT: u32 = 1 << 30;

/// A session with more subscriptions gets a [`FilterIndex`].
pub(super) const SEARCHED_MAX: usize = 64;

#[derive(Debug, Default, Deserialize)]
pub(super) struct Session {
    /// Ordered by number.
    pub(super) subscriptions: Vec<Subscription>,
    next_number: u32,
    pub(super) in_flight: InFlight,
    /// `None` until the client publishes at QoS 2.
    pub(super) received: Option<Box<Received>>,
    /// The sum of the weights of the subscriptions.
    #[serde(skip)]
    weight: u32,
    /// How many subscriptions have the option No Local.
    #[serde(skip)]
    no_local: u32,
    #[serde(skip)]
    gap_qos: Option<Qos>,
    /// The version of the classes whose partitions it refers to, see [`Session::follow_switches`].
    #[serde(skip)]
    pub(super) classes_version: u16,
    /// It is empty in MQTT 5.0.
    #[serde(skip)]
    pub(super) overlaps: Overlaps,
    #[serde(skip)]
    index: Option<Box<FilterIndex>>,
    /// Whether one of its subscriptions has ever kept its cursors, see [`Subscription::is_tracked`].
    #[serde(skip)]
    pub(super) has_tracked: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Subscription {
    pub(super) number: u32,
    /// As the client has written it.
    pub(super) filter: SmolStr,
    pub(super) options: Options,
    /// The Subscription Identifier of MQTT 5.0, or 0.
    pub(super) identifier: u32,
    /// Ordered by place. There are none unless `is_tracked` is set.
    pub(super) cursors: Box<[Cursor]>,
    /// The client has subscribed to the same filter again, and has to get the retained messages again.
    pub(super) owes_retained: bool,
    /// An upper bound of its encoded size.
    #[serde(skip)]
    pub(super) weight: u32,
    /// It has a persistent session, a QoS above 0 and no group, so it resumes from its cursors.
    #[serde(skip)]
    pub(super) is_tracked: bool,
    /// Its start is not fixed yet, so it is not saved.
    #[serde(skip)]
    pub(super) is_starting: bool,
    /// The requests of its native subscriptions, see [`Subscription::sources`].
    #[serde(skip)]
    pub(super) requests: [Option<RequestNumber>; 2],
}

/// One partition of a native subscription, or one lane if that is a member of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) source: u32,
    pub(super) partition: u32,
}

impl Place {
    pub(super) const fn of(cursor: &CursorView<'_>) -> Self {
        Self { source: cursor.subscription.0, partition: cursor.log.lane_id().number() }
    }

    /// The partition, unless this is the place of a lane.
    pub(super) const fn partition_id(self) -> PartitionId {
        PartitionId::from_number(self.partition)
    }

    /// The number of the MQTT subscription that this place belongs to.
    pub(super) const fn subscription_number(self) -> u32 {
        number_of(SubscriptionId(self.source))
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) place: Place,
    /// The messages up to here were sent. Those that are not acknowledged are in flight.
    pub(super) sent: Position,
    /// While retained messages are being sent, the last offset of those.
    pub(super) replay_to: Option<Offset>,
}

/// The number of the subscription that a native one belongs to.
pub(super) const fn number_of(source: SubscriptionId) -> u32 {
    source.0 / 2
}

/// The ids of the two native subscriptions that a subscription may have: for its filter, and for the parent
/// level.
pub(super) const fn source_ids(number: u32) -> [SubscriptionId; 2] {
    [SubscriptionId(2 * number), SubscriptionId(2 * number + 1)]
}

/// Whether a native subscription is the one for the parent level of a `#`.
pub(super) const fn is_parent(source: SubscriptionId) -> bool {
    source.0 % 2 == 1
}

impl Subscription {
    /// The native name of its group, if it is shared.
    pub(super) fn group(&self) -> Option<String> {
        let name = names::split_shared(&self.filter).0?;
        let mut native = String::new();
        names::to_native(name, &mut native);
        Some(native)
    }

    /// Its native subscriptions with their topics or filters. `a/#` has two: `a.>` and `a`.
    pub(super) fn sources(&self) -> Vec<(SubscriptionId, String)> {
        let mut text = String::new();
        names::to_native(names::split_shared(&self.filter).1, &mut text);
        let parent = text.strip_suffix(".>").map(str::to_owned);
        // The notices of gaps are made by the connection itself, and come from no topic.
        let own = (self.filter != GAP_FILTER).then_some(text);
        source_ids(self.number).into_iter().zip(own.into_iter().chain(parent)).collect()
    }

    /// The native subscription that was made with this request.
    pub(super) fn source_of(&self, request: RequestNumber) -> Option<SubscriptionId> {
        let index = self.requests.iter().position(|own| *own == Some(request))?;
        Some(source_ids(self.number)[index])
    }

    pub(super) fn cursor(&mut self, place: Place) -> Option<&mut Cursor> {
        let index = self.cursors.binary_search_by_key(&place, |cursor| cursor.place).ok()?;
        Some(&mut self.cursors[index])
    }

    /// Adds the cursors at whose places there is none yet.
    pub(super) fn add_cursors(&mut self, added: impl Iterator<Item = Cursor>) {
        let mut cursors = std::mem::take(&mut self.cursors).into_vec();
        cursors.extend(added);
        // The sort is stable, so an existing cursor comes before a new one at its place, and is the one that
        // stays.
        cursors.sort_by_key(|cursor| cursor.place);
        cursors.dedup_by_key(|cursor| cursor.place);
        self.cursors = cursors.into();
    }
}

impl Cursor {
    /// Moves the cursor forwards, and never back: a resumed subscription passes again over the messages that
    /// were in flight.
    pub(super) fn advance(&mut self, to: Position) {
        if to > self.sent {
            // The replay of retained messages is over at its last offset, which means nothing in another
            // generation.
            self.replay_to.take_if(|end| to.generation != self.sent.generation || to.offset >= *end);
            self.sent = to;
        }
    }
}

impl Session {
    /// The state for the owned value. It leaves out the subscriptions whose start is not fixed yet.
    pub(super) fn encode(&self) -> Vec<u8> {
        let started: Vec<_> =
            self.subscriptions.iter().filter(|subscription| !subscription.is_starting).collect();
        let mut state = postcard::to_vec(&(started, self.next_number, &self.in_flight, &self.received))
            .unwrap_or_default();
        // The claim keeps it for as long as the client is connected.
        state.shrink_to_fit();
        state
    }

    /// The session of a new connection. Its subscriptions still need [`Session::configure`].
    pub(super) fn resume(resumed: &Resumed) -> Self {
        let mut session = Self::decode(&resumed.state);
        if !resumed.is_exact {
            session.in_flight.skip_unsaved_ids();
        }
        session
    }

    /// Decodes a stored state, in which no packet counts as sent. A state that is empty or invalid gives an
    /// empty session.
    pub(super) fn decode(state: &[u8]) -> Self {
        let mut session: Self = postcard::from_bytes(state).unwrap_or_default();
        session.in_flight.mark_as_restored();
        session
    }

    pub(super) fn index_of(&self, number: u32) -> Option<usize> {
        self.subscriptions.binary_search_by_key(&number, |subscription| subscription.number).ok()
    }

    /// The index of the subscription with this filter.
    pub(super) fn find(&mut self, filter: &str) -> Option<usize> {
        match self.filter_index().map(|index| index.numbers.get(filter).copied()) {
            Some(number) => self.index_of(number?),
            None => self.subscriptions.iter().position(|subscription| subscription.filter == filter),
        }
    }

    /// Notes the older subscriptions that overlap with one that has begun. Returns the work of that.
    pub(super) fn find_overlaps(&mut self, index: usize, now: Time) -> u64 {
        let mut work = 0;
        let filter = self.subscriptions[index].filter.clone();
        let mut older: Vec<usize> =
            match self.filter_index().map(|index| index.candidates(&filter, &mut work)) {
                Some(numbers) => numbers.into_iter().filter_map(|number| self.index_of(number)).collect(),
                None => (0..index).collect(),
            };
        work += work::of_subscribers(2 * older.len());
        older.retain(|other| *other < index);
        self.overlaps.add(
            older.into_iter().map(|at| &self.subscriptions[at]),
            &self.subscriptions[index],
            now,
        );
        work
    }

    fn filter_index(&mut self) -> Option<&FilterIndex> {
        if self.index.is_none() && self.subscriptions.len() > SEARCHED_MAX {
            let numbers = self.subscriptions.iter().map(|it| (it.filter.clone(), it.number)).collect();
            self.index = Some(Box::new(FilterIndex { numbers }));
        }
        self.index.as_deref()
    }

    pub(super) const fn weight(&self) -> usize {
        self.weight as usize
    }

    /// Whether the client has published a message at QoS 2 with this packet id, and has not released it.
    pub(super) fn has_received(&self, id: u16) -> bool {
        self.received.as_ref().is_some_and(|received| received.has(id))
    }

    pub(super) const fn has_no_local(&self) -> bool {
        self.no_local > 0
    }

    /// The QoS at which the client is told of gaps, if it has asked for that.
    pub(super) const fn gap_qos(&self) -> Option<Qos> {
        self.gap_qos
    }

    /// Appends a subscription that still needs [`Session::configure`], and returns its index. `None` if the
    /// session has used up its numbers.
    pub(super) fn add(&mut self, filter: &str) -> Option<usize> {
        let number = Some(self.next_number).filter(|number| *number < NUMBER_LIMIT)?;
        self.next_number += 1;
        // Most devices have one or two subscriptions.
        self.subscriptions.reserve_exact(usize::from(self.subscriptions.len() < 2));
        let filter = SmolStr::from(filter);
        self.index.iter_mut().for_each(|index| _ = index.numbers.insert(filter.clone(), number));
        self.subscriptions.push(Subscription {
            number,
            filter,
            is_starting: true,
            ..Subscription::default()
        });
        Some(self.subscriptions.len() - 1)
    }

    /// Sets the options and the weight of a subscription. With the weight 0 it does not count.
    pub(super) fn configure(&mut self, index: usize, options: Options, weight: usize) {
        let subscription = &mut self.subscriptions[index];
        // The sums lose what the subscription has counted so far, and gain what it counts now.
        self.no_local -= u32::from(subscription.weight > 0 && subscription.options.is_no_local());
        self.no_local += u32::from(weight > 0 && options.is_no_local());
        self.weight = self.weight - subscription.weight + weight as u32;
        subscription.options = options;
        subscription.weight = weight as u32;
        if subscription.filter == GAP_FILTER {
            self.gap_qos = (weight > 0).then(|| options.qos());
        }
    }

    /// Removes a subscription, and gives up its unsent packets. Those that were sent still await their
    /// acknowledgements.
    pub(super) fn remove(&mut self, index: usize) -> Subscription {
        self.configure(index, Options::default(), 0);
        let subscription = self.subscriptions.remove(index);
        self.in_flight.give_up(|packet| packet.place.subscription_number() == subscription.number);
        self.overlaps.remove(subscription.number);
        self.index.iter_mut().for_each(|index| _ = index.numbers.remove(&subscription.filter));
        subscription
    }

    /// Its memory. The weight stands for filters and cursors, and for their copies in the owned value.
    pub(super) fn bytes(&self) -> usize {
        self.subscriptions.capacity() * size_of::<Subscription>()
            + 4 * self.weight()
            + patch::base_bytes(self.weight() + self.in_flight.bytes())
            + self.overlaps.bytes()
            + self.index.as_ref().map_or(0, |index| index.numbers.len() * filter_index::ENTRY_BYTES)
            + 2 * self.in_flight.bytes()
            + self.received.as_deref().map_or(0, Received::bytes)
    }

    pub(super) fn invariants(&self) {
        let all = || self.subscriptions.iter();
        assert!(all().is_sorted_by_key(|subscription| subscription.number));
        assert_eq!(all().map(|subscription| subscription.weight).sum::<u32>(), self.weight);
        assert!(self.index.as_ref().is_none_or(|index| index.numbers.len() == all().len()));
        self.in_flight.invariants();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixtures_of_sessions_keep_their_meaning() {
        multibeam_fixtures::check_samples_with("mqtt-session", Session::encode, |bytes| {
            postcard::from_bytes(bytes).ok()
        });
    }
}
