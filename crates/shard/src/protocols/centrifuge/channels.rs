//! [`Channels`]: the subscriptions of a connection. Its client refers to them by their topics, which it calls
//! channels, and the broker by ids that are assigned here.

use multibeam_broker::numbers::RequestNumber;
use multibeam_wire::SubscriptionId;
use smol_str::SmolStr;

/// Up to this many channels, the table has no spare capacity, because most connections have few.
const EXACT_MAX: usize = 8;

/// The broker limits the subscriptions of a client, and so the time for a search here.
#[derive(Debug, Default)]
pub(super) struct Channels {
    channels: Vec<Channel>,
    last_id: u32,
    name_bytes: u32,
}

#[derive(Clone, Debug)]
pub(super) struct Channel {
    pub(super) name: SmolStr,
    pub(super) subscription: SubscriptionId,
    /// The request that has opened the subscription, to which a refusal refers.
    pub(super) request: Option<RequestNumber>,
    /// The token lists the channel in its claim `topics`. An SDK can only repeat such a subscription by
    /// connecting again.
    pub(super) is_server_side: bool,
    pub(super) has_token: bool,
}

/// The id of the subscription that watches who joins and leaves a channel.
pub(super) const fn watch_of(channel: SubscriptionId) -> SubscriptionId {
    SubscriptionId(channel.0 + 1)
}

/// The inverse of [`watch_of`]. It leaves the id of a channel as it is.
pub(super) const fn channel_of(subscription: SubscriptionId) -> SubscriptionId {
    SubscriptionId(subscription.0 & !1)
}

impl Channels {
    /// An id for a channel or a query, which leaves the next one free for [`watch_of`]. A late answer about
    /// an ended subscription therefore never concerns a new one. `None` once all ids are used.
    pub(super) fn next_id(&mut self) -> Option<SubscriptionId> {
        self.last_id = self.last_id.checked_add(2).filter(|id| id + 1 < SubscriptionId::SYSTEM.0)?;
        Some(SubscriptionId(self.last_id))
    }

    pub(super) fn len(&self) -> usize {
        self.channels.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Channel> {
        self.channels.iter()
    }

    pub(super) fn named(&self, name: &str) -> Option<&Channel> {
        self.iter().find(|channel| channel.name == name)
    }

    pub(super) fn get(&self, subscription: SubscriptionId) -> Option<&Channel> {
        self.channels.get(self.index_of(subscription)?)
    }

    pub(super) fn set_request(&mut self, subscription: SubscriptionId, request: Option<RequestNumber>) {
        let index = self.index_of(subscription).expect("the channel exists");
        self.channels[index].request = request;
    }

    /// Lets a channel share its name with its topic log, which saves an allocation if the name is long.
    pub(super) fn share_name(&mut self, subscription: SubscriptionId, name: &SmolStr) {
        let index = self.index_of(subscription).expect("the channel exists");
        self.channels[index].name = name.clone();
    }

    /// The id of the channel has to be higher than those of all others, which keeps the table sorted.
    pub(super) fn add(&mut self, channel: Channel) {
        if self.channels.len() < EXACT_MAX {
            self.channels.reserve_exact(1);
        }
        self.name_bytes += channel.name.len() as u32;
        self.channels.push(channel);
    }

    pub(super) fn remove(&mut self, subscription: SubscriptionId) -> Option<Channel> {
        let channel = self.channels.remove(self.index_of(subscription)?);
        self.name_bytes -= channel.name.len() as u32;
        if self.channels.len() <= self.channels.capacity() / 4 {
            self.channels.shrink_to_fit();
        }
        Some(channel)
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.channels.capacity() * size_of::<Channel>() + self.name_bytes as usize
    }

    fn index_of(&self, subscription: SubscriptionId) -> Option<usize> {
        self.channels.binary_search_by_key(&subscription, |channel| channel.subscription).ok()
    }

    pub(super) fn invariants(&self) {
        assert!(self.channels.is_sorted_by_key(|channel| channel.subscription), "channels are out of order");
        assert_eq!(self.name_bytes as usize, self.iter().map(|channel| channel.name.len()).sum::<usize>());
    }
}
