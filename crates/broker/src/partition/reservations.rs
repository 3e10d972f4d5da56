//! [`Reservations`]: lets one holder in the cluster use a topic that has no last value, without storing
//! anything.
//!
//! MQTT reserves the topic of a session that needs no owned value. A [`Request`] is a conditional publish
//! that would change nothing. Only the leader of the partition keeps the result, in its memory, so the
//! holders have to repeat their requests to each new leader.
//!
//! A holder loses its reservation to a later one, and to the first value of its topic. The leader's shard
//! then has to tell it.

use multibeam_model::entry::condition;
use multibeam_model::identity::UserId;
use multibeam_model::routes::{Membership, Routes};
use multibeam_token::digest;
use multibeam_wire::Headers;
use multibeam_wire::link::NodeId;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use tracing::debug;

/// Memory of a reservation at the leader. The nodes of a B-tree are at least half full.
pub const RESERVATION_BYTES: usize = 2 * size_of::<(Key, Holder)>();

const RESERVE_HEADER: &str = "$reserve";
const RELEASE_HEADER: &str = "$release";

/// A node that has left the cluster releases nothing. Each new reservation examines this many others for that
/// reason, so the table is cleaned faster than it can grow.
const EXAMINED_EACH: usize = 2;

/// A cryptographic hash of a topic.
type Key = [u8; 16];

/// Of two holders, the greater one is the later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// It grows with the wall clock, and is unique on its shard.
    pub id: u64,
    pub membership: Membership,
    pub shard: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Reserve,
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub action: Action,
    pub holder: Holder,
    /// The leadership that the holder knows of. The holder repeats its request only for a later leader epoch.
    pub leader_epoch: u64,
}

/// A holder that has lost its reservation, and the user who has caused that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Displaced {
    pub holder: Holder,
    pub by: UserId,
}

/// The result of [`Reservations::reserve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserved {
    /// The topic was free, the holder had it already, or its former holder's node has left.
    Granted,
    /// The topic was taken from this holder.
    TakenFrom(Holder),
    /// A later holder has the topic.
    Refused,
}

/// The reservations in one partition, for one leadership. Each belongs to a connection, which is charged for
/// it on its own node.
#[derive(Debug, Default)]
pub struct Reservations {
    holders: BTreeMap<Key, Holder>,
    /// The last reservation that was examined for a node that has left.
    examined_to: Key,
}

impl Request {
    /// The headers of the publish, which has to be a last value with an empty body.
    pub fn headers(&self) -> Vec<u8> {
        let Holder { id, membership: Membership { node, joined }, shard } = self.holder;
        let name = if self.action == Action::Reserve { RESERVE_HEADER } else { RELEASE_HEADER };
        let text = format!("{id:x}-{:x}-{joined:x}-{shard:x}-{:x}", node.0, self.leader_epoch);
        let mut headers = Vec::new();
        // `condition(None)` is the header that makes the publish depend on its topic having no last value.
        Headers::encode(Headers::from_encoded(&condition(None)).iter().chain([(name, &*text)]), &mut headers);
        headers
    }

    /// The request in the encoded headers of a publish, if they have a valid one.
    pub fn find(headers: &[u8]) -> Option<Self> {
        let (action, text) = Headers::from_encoded(headers).iter().find_map(|(name, text)| match name {
            RESERVE_HEADER => Some((Action::Reserve, text)),
            RELEASE_HEADER => Some((Action::Release, text)),
            _ => None,
        })?;
        let mut numbers = text.split('-').map_while(|number| u64::from_str_radix(number, 16).ok());
        let id = numbers.next()?;
        let membership = Membership { node: NodeId(numbers.next()?), joined: numbers.next()? };
        let shard = numbers.next()?.try_into().ok()?;
        Some(Self { action, holder: Holder { id, membership, shard }, leader_epoch: numbers.next()? })
    }
}

impl Reservations {
    /// Gives a topic to a holder, unless a later one has it. A holder may repeat its request. `routes` tells
    /// which nodes have left the cluster, whose reservations no longer count.
    pub fn reserve(&mut self, topic: &str, holder: Holder, routes: &Routes) -> Reserved {
        self.remove_ended(routes);
        let present = self.holders.entry(key_of(topic)).or_insert(holder);
        if is_same(*present, holder) || routes.has_ended(present.membership) {
            *present = holder;
            Reserved::Granted
        } else if *present > holder {
            Reserved::Refused
        } else {
            Reserved::TakenFrom(std::mem::replace(present, holder))
        }
    }

    /// Ends the reservation of a holder, if it still has it.
    pub fn release(&mut self, topic: &str, holder: Holder) {
        let key = key_of(topic);
        if self.holders.get(&key).is_some_and(|present| is_same(*present, holder)) {
            self.holders.remove(&key);
        }
    }

    /// Ends the reservation of a topic that gets a value, and returns its holder.
    pub fn displace(&mut self, topic: &str) -> Option<Holder> {
        // Most partitions have no reservations, and this saves a cryptographic hash for each of their values.
        if self.holders.is_empty() {
            return None;
        }
        self.holders.remove(&key_of(topic))
    }

    /// For tests.
    pub fn len(&self) -> usize {
        self.holders.len()
    }

    /// Examines the next few reservations, and removes those of nodes that have left the cluster.
    fn remove_ended(&mut self, routes: &Routes) {
        for _ in 0..EXAMINED_EACH {
            let next = self.holders.range((Excluded(self.examined_to), Unbounded)).next();
            let Some((&key, holder)) = next.or_else(|| self.holders.first_key_value()) else { return };
            self.examined_to = key;
            if routes.has_ended(holder.membership) {
                debug!(?holder, "removing the reservation of a node that has left");
                self.holders.remove(&key);
            }
        }
    }
}

/// A node that joins the cluster again keeps its connections, so the epoch of its membership does not count.
fn is_same(first: Holder, second: Holder) -> bool {
    (first.id, first.membership.node, first.shard) == (second.id, second.membership.node, second.shard)
}

fn key_of(topic: &str) -> Key {
    digest(&[topic.as_bytes()]).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(id: u64, node: u64) -> Holder {
        Holder { id, membership: Membership { node: NodeId(node), joined: 1 }, shard: 3 }
    }

    fn routes_with(nodes: &[u64]) -> Routes {
        let mut routes = Routes::default();
        routes.epoch = 1;
        routes.joined = nodes.iter().map(|node| (NodeId(*node), 1)).collect();
        routes
    }

    #[test]
    fn request_is_a_publish_that_expects_no_value() {
        for action in [Action::Reserve, Action::Release] {
            let request = Request { action, holder: holder(u64::MAX, 7), leader_epoch: 9 };
            let mut entry = multibeam_model::entry::Entry::default();
            entry.properties.headers = request.headers();
            assert_eq!(Request::find(&entry.properties.headers), Some(request));
            assert_eq!(entry.expected_tag(), Some(0));
        }
    }

    #[test]
    fn late_requests_of_an_earlier_holder_change_nothing() {
        let routes = routes_with(&[1, 2]);
        let earlier = holder(10, 2);
        let later = holder(11, 1);
        let mut reservations = Reservations::default();
        assert_eq!(reservations.reserve("a", earlier, &routes), Reserved::Granted);
        assert_eq!(reservations.reserve("a", later, &routes), Reserved::TakenFrom(earlier));
        assert_eq!(reservations.reserve("a", earlier, &routes), Reserved::Refused);
        reservations.release("a", earlier);
        assert_eq!(reservations.displace("a"), Some(later));
    }

    #[test]
    fn reservations_of_a_node_that_has_left_make_way_for_new_ones() {
        let mut reservations = Reservations::default();
        for id in 0..1000 {
            reservations.reserve(&format!("old.{id}"), holder(id, 1), &routes_with(&[1, 2]));
        }
        for id in 0..1000 {
            reservations.reserve(&format!("new.{id}"), holder(id, 2), &routes_with(&[2]));
        }
        assert_eq!(reservations.len(), 1000);
    }
}
