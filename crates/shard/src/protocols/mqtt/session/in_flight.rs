//! [`InFlight`]: the PUBLISH packets at QoS 1 and 2 that the client has not acknowledged.
//!
//! ```text
//!  QoS 1:                     Sent ──PUBACK──► done
//!  QoS 2:  Reserved ──saved─► Sent ──PUBREC──► Received ──saved─► Released ──PUBCOMP──► done
//! ```
//!
//! In a persistent session, the packet id of a message at QoS 2 is saved before the PUBLISH is sent, and its
//! PUBREC before the PUBREL. So after a crash the message is never sent under another id, and never again
//! after it was released.

use super::{Cursor, Heir, Place};
use multibeam_broker::numbers::DeliveryNumber;
use multibeam_model::class::ClassSet;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::mqtt::{Ack, AckKind, Qos, Violation, reason};
use multibeam_wire::{Offset, Position};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use tracing::debug;

/// Packet ids that may be used beyond the last one that is saved. A session that resumes from an inexact
/// state skips as many, so that a late acknowledgement can't be taken for that of another message.
const UNSAVED_IDS_MAX: u16 = 8192;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in super::super) struct InFlight {
    /// In the order in which they got their ids, except that a PUBREC moves its packet to the end.
    packets: VecDeque<Packet>,
    last_id: u16,
    #[serde(skip)]
    unsaved_ids: u16,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in super::super) struct Packet {
    pub(in super::super) id: u16,
    pub(in super::super) qos: Qos,
    pub(in super::super) stage: Stage,
    pub(in super::super) place: Place,
    /// The position just before its message, or the beginning of the gap that it reports.
    pub(in super::super) after: Position,
    /// Set if the message was sent as a retained one, see [`Cursor::replay_to`].
    pub(in super::super) replay_to: Option<Offset>,
    /// Set if it reports a gap: the end of that.
    pub(in super::super) gap_end: Option<Position>,
    /// The version of the classes in which it has got its place.
    pub(in super::super) classes_version: u16,
    /// Its partition has been split since, so that its message may be in any [`Heir`].
    #[serde(skip)]
    pub(in super::super) is_shared: bool,
    /// In the stages that wait for a save, the version of that save.
    #[serde(skip)]
    pub(in super::super) version: u32,
    /// Its number among the deliveries of this connection, once it is sent.
    #[serde(skip)]
    pub(in super::super) delivery: DeliveryNumber,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in super::super) enum Stage {
    /// It has its id, and is sent once that is saved.
    Reserved,
    /// An earlier connection may have sent it. It is sent again when its subscription comes to its message.
    Restored,
    /// It awaits its PUBACK or PUBREC.
    Sent,
    /// The client has sent PUBREC. The PUBREL is sent once that is saved.
    Received,
    /// The PUBREL is sent, and awaits its PUBCOMP.
    Released,
}

/// What [`InFlight::handle_ack`] has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Acknowledged {
    /// The acknowledgement is for a packet in flight.
    InFlight,
    /// No packet with this id was sent, or its delivery is complete already.
    Unknown,
}

impl Packet {
    const fn is_unsent(&self) -> bool {
        matches!(self.stage, Stage::Reserved | Stage::Restored)
    }

    /// Whether its message is known to be at this place.
    fn is_at(&self, place: Place) -> bool {
        self.place == place && !self.is_shared
    }

    /// Whether a session that resumes needs its message.
    const fn needs_message(&self) -> bool {
        !matches!(self.stage, Stage::Received | Stage::Released)
    }
}

/// Where a native subscription continues in one partition.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct ResumePoint {
    /// The next delivery is the first message after this.
    pub(in super::super) position: Position,
    /// See [`Cursor::replay_to`].
    pub(in super::super) replay_to: Option<Offset>,
}

impl InFlight {
    pub(in super::super) fn len(&self) -> usize {
        self.packets.len()
    }

    /// How many count against the client's Receive Maximum.
    pub(in super::super) fn sent(&self) -> usize {
        self.packets.iter().filter(|packet| !packet.is_unsent()).count()
    }

    /// Whether a reserved packet can't be sent when only the saves up to this version are done.
    pub(in super::super) fn awaits_save(&self, saved: u32) -> bool {
        self.packets.iter().any(|packet| packet.stage == Stage::Reserved && packet.version > saved)
    }

    pub(in super::super) fn has_unsent(&self) -> bool {
        self.packets.iter().any(Packet::is_unsent)
    }

    /// Whether a session that resumes would need a message for which `matches` holds.
    pub(in super::super) fn needs_message(&self, matches: impl Fn(&Packet) -> bool) -> bool {
        self.packets.iter().any(|packet| packet.needs_message() && matches(packet))
    }

    pub(super) fn bytes(&self) -> usize {
        self.packets.capacity() * size_of::<Packet>()
    }

    pub(in super::super) fn release_memory(&mut self) {
        if self.packets.is_empty() {
            self.packets = VecDeque::new();
        }
    }

    /// Prepares a decoded state for a new connection, which has to repeat each PUBLISH and each PUBREL.
    pub(super) fn mark_as_restored(&mut self) {
        for packet in &mut self.packets {
            packet.stage = if packet.needs_message() { Stage::Restored } else { Stage::Received };
        }
    }

    /// Skips the ids that the former connection may have used after its last save.
    pub(super) const fn skip_unsaved_ids(&mut self) {
        self.last_id = self.last_id.wrapping_add(UNSAVED_IDS_MAX);
        // The owned value does not have this jump yet. Without a save, a further successor would use the same
        // ids as this connection.
        self.unsaved_ids = UNSAVED_IDS_MAX;
    }

    /// Where a subscription resumes: before its first message that is in flight, because the client may not
    /// have got that.
    pub(in super::super) fn resume_point(&self, cursor: &Cursor, classes: &ClassSet) -> ResumePoint {
        let heir = Heir::new(cursor.place.partition_id(), classes);
        let is_own = |packet: &Packet| {
            packet.place == cursor.place
                || (packet.place.source == cursor.place.source && heir.may_have(packet))
        };
        let own = self.packets.iter().filter(|packet| is_own(packet) && packet.needs_message());
        let first = own.min_by_key(|packet| packet.after);
        // A packet id may be reserved for a message that the cursor has not reached yet.
        let first = first.filter(|packet| packet.after < cursor.sent);
        match first {
            Some(packet) if !mutations::on(Mutation::InFlightForgotten) => {
                ResumePoint { position: packet.after, replay_to: packet.replay_to }
            }
            Some(_) | None => ResumePoint { position: cursor.sent, replay_to: cursor.replay_to },
        }
    }

    /// Whether no further id may be used before a save.
    pub(in super::super) const fn needs_save(&self) -> bool {
        self.unsaved_ids >= UNSAVED_IDS_MAX
    }

    /// A state was saved that has the last id.
    pub(in super::super) const fn handle_ids_saved(&mut self) {
        self.unsaved_ids = 0;
    }

    /// Adds a packet with the next free id, and returns it.
    pub(in super::super) fn push(&mut self, mut packet: Packet) -> &mut Packet {
        // MQTT has no packet id 0. The search ends, because far fewer packets are in flight than there are
        // ids.
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if self.last_id != 0 && self.packets.iter().all(|other| other.id != self.last_id) {
                break;
            }
        }
        packet.id = self.last_id;
        self.unsaved_ids = self.unsaved_ids.saturating_add(1);
        self.packets.push_back(packet);
        self.packets.back_mut().expect("a packet was added")
    }

    /// The packet that has an id for the message after a position, and is not sent yet.
    pub(in super::super) fn find_unsent(&mut self, place: Place, after: Position) -> Option<&mut Packet> {
        let matches =
            |packet: &&mut Packet| packet.is_at(place) && packet.after == after && packet.gap_end.is_none();
        self.packets.iter_mut().filter(|packet| packet.is_unsent()).find(matches)
    }

    /// The numbers of the subscriptions that have an unsent packet for this message, other than as a retained
    /// one.
    pub(in super::super) fn unsent_for(
        &self,
        partition: u32,
        message: Position,
    ) -> impl Iterator<Item = u32> {
        let matches = move |packet: &&Packet| {
            packet.is_unsent()
                && !packet.is_shared
                && (packet.place.partition, packet.after) == (partition, message.previous())
                && packet.gap_end.is_none()
                && packet.replay_to.is_none()
        };
        self.packets.iter().filter(matches).map(|packet| packet.place.subscription_number())
    }

    /// Whether an unsent packet is for a message up to a position, or for a gap that begins before it.
    pub(in super::super) fn has_unsent_before(&self, place: Place, to: Position) -> bool {
        self.packets.iter().any(|packet| packet.is_unsent() && packet.is_at(place) && packet.after < to)
    }

    /// A subscription has moved to a position, so its unsent packets before that are given up. Returns
    /// whether there were any.
    ///
    /// The notice of a gap that goes on after the position is kept for the rest of the gap, because the
    /// client may have missed it.
    pub(in super::super) fn pass(&mut self, place: Place, to: Position) -> bool {
        for packet in &mut self.packets {
            if packet.is_unsent() && packet.is_at(place) && packet.gap_end.is_some_and(|end| to < end) {
                packet.after = packet.after.max(to);
            }
        }
        self.give_up(|packet| packet.is_at(place) && packet.after < to)
    }

    /// Gives the packets of a place the positions that their messages have in another generation, if `moved`
    /// returns one.
    pub(in super::super) fn move_messages(
        &mut self,
        place: Place,
        moved: impl Fn(Position) -> Option<Position>,
    ) {
        let messages =
            self.packets.iter_mut().filter(|packet| packet.is_at(place) && packet.gap_end.is_none());
        for packet in messages {
            if let Some(message) = moved(packet.after.next())
                && message.generation != packet.after.generation
            {
                packet.after = message.previous();
                packet.replay_to = None;
            }
        }
    }

    /// Marks the packets whose partitions have been split.
    pub(super) fn share(&mut self, is_split: impl Fn(&Packet) -> bool) {
        self.packets.iter_mut().for_each(|packet| packet.is_shared = is_split(packet));
    }

    /// The packets from before a split that wait for an [`Heir`] to find their messages.
    pub(in super::super) fn shared(&self) -> impl Iterator<Item = &Packet> {
        self.packets.iter().filter(|packet| packet.is_shared && packet.is_unsent())
    }

    /// A partition has the `message` of the packets from before a split for which `matches` holds, so they
    /// belong to it from this version of the classes on. Overlapping subscriptions may have one each.
    pub(in super::super) fn adopt(
        &mut self,
        partition: u32,
        message: Position,
        classes_version: u16,
        matches: impl Fn(&Packet) -> bool,
    ) {
        for packet in self.packets.iter_mut().filter(|packet| packet.gap_end.is_none() && matches(packet)) {
            // The end of a replay means nothing in another generation.
            packet.replay_to.take_if(|_| packet.after.generation != message.generation);
            packet.place.partition = partition;
            packet.after = message.previous();
            packet.classes_version = classes_version;
            packet.is_shared = false;
        }
    }

    /// Gives up unsent packets, whose messages will not be found again. The client may still have the id of
    /// one at QoS 2, so that is released. Returns whether there were any.
    pub(in super::super) fn give_up(&mut self, matches: impl Fn(&Packet) -> bool) -> bool {
        let mut has_found = false;
        self.packets.retain_mut(|packet| {
            if !packet.is_unsent() || !matches(packet) {
                return true;
            }
            let is_released = (packet.stage, packet.qos) == (Stage::Restored, Qos::ExactlyOnce);
            debug!(
                packet_id = packet.id,
                place = ?packet.place,
                after = %packet.after,
                is_released,
                "giving up an unsent mqtt packet"
            );
            has_found = true;
            // A packet that is kept goes on as if its PUBREC had come, so the client gets a PUBREL.
            packet.stage = Stage::Received;
            is_released
        });
        has_found
    }

    /// Handles PUBACK, PUBREC or PUBCOMP. A PUBREL waits for the save whose version `save` returns. A client
    /// may acknowledge a packet of an earlier connection before it gets it again.
    ///
    /// # Errors
    /// The packet in flight expects another kind of acknowledgement.
    pub(in super::super) fn handle_ack(
        &mut self,
        ack: Ack,
        save: impl FnOnce() -> u32,
    ) -> Result<Acknowledged, Violation> {
        let Some(index) = self.packets.iter().position(|packet| packet.id == ack.id) else {
            return Ok(Acknowledged::Unknown);
        };
        let packet = &mut self.packets[index];
        match (ack.kind, packet.qos, packet.stage) {
            // The client has not seen this packet, so it means an earlier one with the same id.
            (_, _, Stage::Reserved) => return Ok(Acknowledged::Unknown),
            // Its subscription may not have passed the message yet, and would then take it for a new one. It
            // is sent again under its id.
            (AckKind::PubRec, Qos::ExactlyOnce, Stage::Restored) => {}
            // These complete a delivery. A PUBCOMP in the stage `Received` answers the PUBREL of an earlier
            // connection.
            (AckKind::PubAck, Qos::AtLeastOnce, _)
            | (AckKind::PubComp, _, Stage::Received | Stage::Released) => {
                self.packets.remove(index);
            }
            // A client of MQTT 5.0 has refused the message, and expects no PUBREL.
            (AckKind::PubRec, Qos::ExactlyOnce, _) if ack.reason >= reason::UNSPECIFIED_ERROR => {
                _ = self.packets.remove(index)
            }
            (AckKind::PubRec, Qos::ExactlyOnce, _) => {
                // Many clients pass a message on at its PUBREL, so those keep the order of the PUBRECs
                // (MQTT-4.6.0-4). The ids may have been reserved in another order.
                let received = Packet { stage: Stage::Received, version: save(), ..*packet };
                self.packets.remove(index);
                self.packets.push_back(received);
            }
            _ => {
                return Err(Violation::protocol(
                    "an acknowledgement is of another kind than its packet needs",
                ));
            }
        }
        Ok(Acknowledged::InFlight)
    }

    /// Whether a PUBREL can be sent once the saves up to a version are done.
    pub(in super::super) fn has_release(&self, saved: u32) -> bool {
        self.packets.iter().any(|packet| packet.stage == Stage::Received && packet.version <= saved)
    }

    /// Marks the packets as released whose PUBREC is in the saves up to a version, and returns their ids. It
    /// only does so while the result is iterated.
    pub(in super::super) fn release(&mut self, saved: u32) -> impl Iterator<Item = u16> {
        let due = self
            .packets
            .iter_mut()
            .filter(move |packet| packet.stage == Stage::Received && packet.version <= saved);
        due.map(|packet| {
            packet.stage = Stage::Released;
            packet.id
        })
    }

    /// The last delivery up to which all are acknowledged. `None` if all are.
    pub(in super::super) fn acknowledged_up_to(&self) -> Option<DeliveryNumber> {
        let sent =
            self.packets.iter().filter(|packet| packet.stage == Stage::Sent).map(|packet| packet.delivery);
        // Delivery numbers wrap around, so they are compared by their distance.
        let first = sent.reduce(|first, other| if first.distance(other) < 0 { other } else { first })?;
        Some(DeliveryNumber(first.0.wrapping_sub(1)))
    }

    pub(super) fn invariants(&self) {
        let ids: std::collections::BTreeSet<u16> = self.packets.iter().map(|packet| packet.id).collect();
        assert_eq!(ids.len(), self.packets.len(), "two packets in flight have the same id");
    }
}
