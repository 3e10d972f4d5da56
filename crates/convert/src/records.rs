//! The stored states of consumer groups and MQTT sessions. They get the encoding of version 0.1.0, which all
//! later versions read.

use crate::encoding::decode;
use anyhow::{Context as _, Result};
use multibeam_model::class::{ClassSet, GroupOrder, PartitionId};
use multibeam_model::entry::{Entry, Properties};
use multibeam_wire::Position;
use serde::{Deserialize, Serialize};
use smol_str::format_smolstr;

/// A stored state begins with a tag of 8 bytes, and then names its owner in this many. Zeros mean that it has
/// none.
const OWNER_BYTES: usize = 27;

/// The flags of a progress that has a position and has had a native member.
const PROGRESS_FLAGS: u8 = 3;

/// A native subscription of a session, and one of its partitions.
type Place = (u32, u32);
type Cursor = (Place, Position, Option<u64>);
type Subscription = (u32, String, u8, u32, Vec<Cursor>, bool);
/// The topic, the properties, the body and the producer.
type Message = (String, Properties, Vec<u8>, Option<u128>);

/// An outgoing packet: its id, QoS, stage, place, position, and the end of its replay.
type Packet = (u16, u32, u32, Place, Position, Option<u64>);

/// The packet ids at QoS 2 that the client has not released, and the last refusals.
type Receipts = (Vec<(u16, u64)>, Vec<(u16, u32, u8)>);
/// The same after an epoch and its counts of messages.
type Received = (u32, Vec<(u16, u32)>, Receipts);

/// The state of a session, whose packets end with `P`.
#[derive(Serialize, Deserialize)]
struct Session<P, R> {
    subscriptions: Vec<Subscription>,
    next_number: u32,
    packets: Vec<(Packet, P)>,
    last_id: u16,
    received: Option<R>,
}

/// What format 1 has after the tag of a session.
#[derive(Deserialize)]
struct SessionRecord1 {
    _owner: Option<(u64, u64, u16, u64)>,
    _is_connected: bool,
    is_exact: bool,
    first_claim: u64,
    expiry_s: u32,
    /// A will has its delay, and the time of its client's token.
    _wills: [Option<(Message, u32, Option<u64>)>; 2],
    state: Vec<u8>,
}

/// What follows the owner of a session from format 5 on.
#[derive(Serialize, Deserialize)]
struct SessionRecord {
    name: String,
    is_exact: bool,
    first_claim: u64,
    resumes: u64,
    expiry_s: u32,
    wills: [Option<Will>; 2],
    state: Vec<u8>,
}

type Right = (bool, bool, u64, u32, u32, Option<u64>);
type Will = (Message, u32, Option<Right>, Option<(u32, u64)>, bool);

/// The present stored states for the last value of an internal topic.
pub(crate) fn convert(value: &Entry, format: u8, classes: &ClassSet) -> Result<Vec<Entry>> {
    let with_body = |body: Vec<u8>| Entry { body: body.into(), ..value.clone() };
    match (format, value.topic.split('.').nth(2)) {
        (1, Some("session")) => Ok(session_of_format_1(&value.body)?.map(with_body).into_iter().collect()),
        (1, Some("cursor")) => progress_of_format_1(value, classes).context("it is damaged"),
        (_, Some("session")) => Ok(vec![with_body(session_of_format_5(&value.body)?)]),
        _ => Ok(vec![value.clone()]),
    }
}

/// Format 1 has no lanes, so each lane of the partition gets its position.
fn progress_of_format_1(value: &Entry, classes: &ClassSet) -> Option<Vec<Entry>> {
    let (number, rest) = value.body.split_first_chunk()?;
    let (position, text) = rest.split_first_chunk::<16>()?;
    let number = u32::try_from(u64::from_be_bytes(*number)).ok()?;
    let key = value.topic.split('.').nth(1)?;
    let lanes = classes.lanes_of(str::from_utf8(text).ok()?, GroupOrder::ByKey);
    let own = lanes.into_iter().filter(|id| id.partition == PartitionId::from_number(number));
    let record = |lane @ [index, count, spread]: [u8; 3]| {
        let suffix = if count > 1 { format!("-{index}-{count}-{spread}") } else { String::new() };
        let tag = u64::MAX.to_be_bytes();
        let body =
            [&tag[..], &[0; OWNER_BYTES], &number.to_be_bytes(), &lane, &[PROGRESS_FLAGS], position, text];
        let topic = format_smolstr!("$.group-{key}.cursor.{number}{suffix}");
        Entry { topic, body: body.concat().into(), ..value.clone() }
    };
    Some(own.map(|id| record(id.lane.to_bytes())).collect())
}

/// Returns `None` for a session that ends with its connection. A will is dropped, because format 1 lacks the
/// rights of its client.
fn session_of_format_1(body: &[u8]) -> Result<Option<Vec<u8>>> {
    let (tag, rest) = body.split_at_checked(8).context("it is damaged")?;
    let SessionRecord1 { is_exact, first_claim, expiry_s, state, .. } = decode(rest)?;
    // Format 1 has a flag in place of the end of a gap, and other counts.
    let gap_end = |(.., position, _): &Packet, is_gap: bool| is_gap.then_some(*position);
    let state = session_state(&state, gap_end, |(_, receipts): (Vec<u32>, _)| (0, Vec::new(), receipts))?;
    let wills = [None, None];
    let record =
        SessionRecord { name: String::new(), is_exact, first_claim, resumes: 0, expiry_s, wills, state };
    let body = [tag, &[0; OWNER_BYTES], &postcard::to_vec(&record)?].concat();
    Ok((expiry_s > 0).then_some(body))
}

fn session_of_format_5(body: &[u8]) -> Result<Vec<u8>> {
    let (prefix, rest) = body.split_at_checked(8 + OWNER_BYTES).context("it is damaged")?;
    // A node takes a value that is no stored state for an empty one.
    let Ok(mut record) = postcard::from_bytes::<SessionRecord>(rest) else { return Ok(body.to_vec()) };
    record.state = session_state(&record.state, |_, gap_end| gap_end, |received| received)?;
    Ok([prefix, &postcard::to_vec(&record)?].concat())
}

/// Adds the version of the classes to each packet.
fn session_state<'a, P: Deserialize<'a>, R: Deserialize<'a>>(
    state: &'a [u8],
    gap_end: impl Fn(&Packet, P) -> Option<Position>,
    received: impl FnOnce(R) -> Received,
) -> Result<Vec<u8>> {
    if state.is_empty() {
        return Ok(Vec::new());
    }
    // Padding may follow.
    let old: Session<P, R> = postcard::from_bytes(state).context("its state is damaged")?;
    let packet = |(packet, end)| (packet, (gap_end(&packet, end), 0_u16));
    Ok(postcard::to_vec(&Session {
        subscriptions: old.subscriptions,
        next_number: old.next_number,
        packets: old.packets.into_iter().map(packet).collect(),
        last_id: old.last_id,
        received: old.received.map(received),
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::samples;

    #[test]
    fn sessions_of_format_5_keep_all_fields_and_gain_one_for_each_packet() {
        for bytes in samples("mqtt-session-record") {
            assert_eq!(postcard::to_vec(&decode::<SessionRecord>(&bytes).unwrap()).unwrap(), bytes);
        }
        for bytes in samples("mqtt-session") {
            let state = session_state(&bytes, |_, gap_end| gap_end, |received| received).unwrap();
            assert_eq!(state.len(), bytes.len() + 1);
        }
    }
}
