//! [`Holds`]: the owned values that tell which sessions have a shared subscription.
//!
//! A connection owns the holds of its session. When it ends, they expire with the session. If its node leaves
//! the cluster, another node closes them.

use crate::protocols::mqtt::store::WILL_GRACE;
use multibeam_broker::groups::is_hold_topic;
use multibeam_broker::records::{
    ClaimEvent, ClaimId, Content, Holder, Owner, Payer, Record, Records, Urgency,
};
use multibeam_broker::services::ServiceContext;
use multibeam_broker::services::orphans::Rules;
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_broker::turn::Turn;
use multibeam_broker::turn::wake::Wake;
use multibeam_model::budget::Budget;
use multibeam_model::class::GROUP_KEY_PREFIX;
use multibeam_model::ids::ClientSlot;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::{ErrorCode, SubscriptionId};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tracing::debug;

/// Memory of one hold on its shard.
pub(in crate::protocols::mqtt) const HOLD_BYTES: usize =
    Records::<ClaimedHold>::CLAIM_BYTES + 2 * size_of::<(Member, Wanted)>() + TOPIC_BYTES_MAX;

/// Claims that have not got their owned value yet. Their connections may have gone, so nothing else limits
/// them while a partition is offline.
const TAKING: Budget = Budget::lasting(16 * 1024);

/// The pause before a hold that was lost is claimed again.
const RETRY: Duration = Duration::from_millis(200);

/// Any present owner of a hold is an earlier connection of the same session, so a claim does not wait for it.
const PATIENCE: u8 = 0;

/// A native subscription of a connection.
type Member = (ClientSlot, SubscriptionId);

/// The content of the owned value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Hold {
    /// A hash of the key of the session and of the filter.
    pub(super) id: u128,
    /// For how many seconds it outlives its connection.
    pub(super) expiry_s: u32,
}

#[derive(Clone, Debug)]
struct ClaimedHold {
    topic: SmolStr,
    hold: Hold,
    /// `None` once it is released, or if it is only claimed to be released with a new time to live.
    member: Option<Member>,
}

/// A hold that a connection needs.
#[derive(Debug)]
struct Wanted {
    holder: ClaimedHold,
    payer: Payer,
    /// `None` during the pause before the next claim.
    claim: Option<ClaimId>,
    /// The connection that still waits for the first result.
    waiting: Option<ConnectionId>,
}

#[derive(Debug)]
pub(in crate::protocols::mqtt) struct Holds {
    records: Records<ClaimedHold>,
    wanted: BTreeMap<Member, Wanted>,
    retries: VecDeque<(Time, Member)>,
    results: VecDeque<(ConnectionId, Result<(), ErrorCode>)>,
}

impl Holds {
    pub(in crate::protocols::mqtt) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            records: Records::new(topics),
            wanted: BTreeMap::new(),
            retries: VecDeque::new(),
            results: VecDeque::new(),
        }
    }

    pub(in crate::protocols::mqtt) fn wake(&self, turn: &Turn) -> Wake {
        let retry = Wake::at(self.retries.front().map(|(at, _)| *at));
        Wake::earliest([Wake::now_if(!self.results.is_empty()), retry, self.records.wake(turn)])
    }

    /// The routes are about to change from `before` to `after`.
    pub(in crate::protocols::mqtt) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        self.records.handle_routes(before, after, now);
    }

    pub(in crate::protocols::mqtt) fn invariants(&self) {
        self.records.invariants();
        for (member, wanted) in &self.wanted {
            let is_claimed = wanted.claim.is_some_and(|claim| self.records.holder(claim).is_some());
            assert!(is_claimed || self.retries.iter().any(|(_, due)| due == member), "a hold has no claim");
        }
    }

    /// Whether a user may begin another claim.
    pub(super) fn has_capacity(&self, payer: Payer) -> bool {
        TAKING.admits(self.records.taking(payer.user).with(1))
    }

    /// Lets the time to live of a hold without a connection begin again. Without capacity, the hold keeps its
    /// former one.
    pub(super) fn renew(&mut self, payer: Payer, topic: SmolStr, hold: Hold, turn: &mut Turn) {
        if self.has_capacity(payer) {
            self.records.claim(|_| ClaimedHold { topic, hold, member: None }, payer, PATIENCE, turn);
        } else {
            debug!(%topic, "not renewing a hold because its user has too many claims in progress");
        }
    }

    /// Stores a hold, and keeps it until it is released. The connection gets one result.
    ///
    /// `source` is the native subscription that the hold is for, and `payer` is the user for whom its owned
    /// value is stored. The result comes from [`Holds::poll_result`].
    pub(super) fn take(
        &mut self,
        connection: ConnectionId,
        source: SubscriptionId,
        payer: Payer,
        topic: SmolStr,
        hold: Hold,
        turn: &mut Turn,
    ) {
        let member = (connection.slot, source);
        let holder = ClaimedHold { topic, hold, member: Some(member) };
        self.wanted.insert(member, Wanted { holder, payer, claim: None, waiting: Some(connection) });
        self.claim(member, turn);
    }

    /// Lets a hold expire after `expiry_s` seconds. Returns false if there is none.
    pub(super) fn release(&mut self, slot: ClientSlot, source: SubscriptionId, expiry_s: u32) -> bool {
        let Some(wanted) = self.wanted.remove(&(slot, source)) else { return false };
        // The setup counts its results, and would otherwise wait for this one until its deadline.
        self.results.extend(wanted.waiting.map(|connection| (connection, Ok(()))));
        if let Some(claim) = wanted.claim {
            self.records.change_holder(claim, |holder| holder.member = None);
            // The next member may follow at once, and should not find the hold.
            self.records.close(claim, Urgency::Urgent, |holder| holder.hold.expiry_s = expiry_s);
        }
        true
    }

    pub(super) fn poll_result(&mut self) -> Option<(ConnectionId, Result<(), ErrorCode>)> {
        self.results.pop_front()
    }

    /// Lets the claims take their steps, claims lost holds again after their pause, and queues the results.
    pub(super) fn advance(&mut self, context: &mut ServiceContext<'_>) {
        let now = context.turn.now;
        self.records.receive(context.topics, context.turn);
        while let Some((_, member)) = self.retries.pop_front_if(|(at, _)| *at <= now) {
            self.claim(member, context.turn);
        }
        self.records.advance(context);
        while let Some((claim, claim_event)) = self.records.poll_event() {
            self.handle_event(claim, claim_event, now);
        }
    }

    /// Begins to claim the owned value of a hold, if the member still needs that. After a pause, the hold may
    /// have been released, or its member may have been replaced by one that has a claim.
    fn claim(&mut self, member: Member, turn: &mut Turn) {
        if let Some(wanted) = self.wanted.get_mut(&member).filter(|wanted| wanted.claim.is_none()) {
            wanted.claim = Some(self.records.claim(|_| wanted.holder.clone(), wanted.payer, PATIENCE, turn));
        }
    }

    /// Handles what has happened to a claim. Only the first success or refusal becomes a result for the
    /// connection. A hold that is lost later is claimed again without its connection knowing.
    fn handle_event(&mut self, claim: ClaimId, claim_event: ClaimEvent, now: Time) {
        let member = self.records.holder(claim).expect("a claim with an event exists").member;
        let wanted = member.and_then(|member| self.wanted.get_mut(&member));
        let result = match claim_event {
            // The hold was only claimed to be renewed, which its release does.
            ClaimEvent::Opened(_) if member.is_none() => {
                return self.records.close(claim, Urgency::Background, |_| {});
            }
            ClaimEvent::Opened(_) => Ok(()),
            ClaimEvent::Refused(code) => Err(code),
            // A write shows whether another connection has taken the hold.
            ClaimEvent::Wanted => return self.records.verify(claim),
            ClaimEvent::Done => {
                self.records.remove(claim);
                // The claim was lost or refused while its member still needs the hold.
                if let Some((member, wanted)) = member.zip(wanted) {
                    debug!(?member, "claiming a hold again after a pause");
                    wanted.claim = None;
                    self.retries.push_back((now + RETRY, member));
                }
                return;
            }
            // A claim that has lost its owned value ends with `Done`, which is handled above. An adopted one
            // closes the owned value by itself, and the rest does not concern holds.
            ClaimEvent::Adopted
            | ClaimEvent::Taken
            | ClaimEvent::Saved(_)
            | ClaimEvent::Outrun
            | ClaimEvent::Lost
            | ClaimEvent::Published
            | ClaimEvent::Dropped
            | ClaimEvent::Cancelled => return,
        };
        let waiting = wanted.and_then(|wanted| wanted.waiting.take());
        self.results.extend(waiting.map(|connection| (connection, result)));
    }
}

impl Hold {
    /// The hold in a message. That of a node that has left the cluster counts until it is adopted, because
    /// the node may come back.
    pub(super) fn of_value(body: &[u8]) -> Option<Self> {
        let Record { owner, content, .. } = Record::<Self>::decode(body)?;
        (owner.is_some() || content.is_kept()).then_some(content)
    }
}

impl Content for Hold {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.id.to_be_bytes());
        out.extend(self.expiry_s.to_be_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, expiry_s) = bytes.split_first_chunk()?;
        Some(Self { id: u128::from_be_bytes(*id), expiry_s: u32::from_be_bytes(expiry_s.try_into().ok()?) })
    }

    fn is_kept(&self) -> bool {
        self.expiry_s > 0
    }
}

impl Holder for ClaimedHold {
    type Content = Hold;

    const NAME: &'static str = "holds";

    const EVICTS_WHILE_WAITING: bool = false;

    const PAUSE_MAX: Duration = Duration::from_secs(1);

    /// The delay is that of the sessions, so that both expire together.
    const ORPHANS: Option<Rules> = Some(Rules {
        prefix: GROUP_KEY_PREFIX,
        owner_of: |value| {
            if !is_hold_topic(value.topic()) {
                return None;
            }
            Owner::of_record(value.body()).map(|owner| owner.membership)
        },
        delay: WILL_GRACE,
        unused_pause_max: Duration::from_secs(8),
    });

    fn topic(&self) -> SmolStr {
        self.topic.clone()
    }

    fn content(&self) -> &Hold {
        &self.hold
    }

    /// A hold with an owner never expires.
    fn ttl(&self, record: &Record<Hold>, _turn: &Turn) -> Option<Duration> {
        record.owner.is_none().then(|| Duration::from_secs(record.content.expiry_s.into()))
    }

    fn inherit(&mut self, _found: Hold, _is_in_use: bool) {}

    fn adopt(topic: &str, hold: Hold, _now: Time) -> Option<Self> {
        Some(Self { topic: topic.into(), hold, member: None })
    }
}
