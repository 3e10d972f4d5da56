//! Checks of answers: each request gets one, with correct positions.

use super::{Channel, OpenRequest, Received};
use crate::session::Check;
use crate::session::client::{OwnedStart, Request};
use crate::session::history::History;
use multibeam_proto::Overflow;
use multibeam_wire::{
    ErrorCode, Features, Header, KeyResult, Outcome, Part, Position, Receipt, Results, Seq, Subscribed,
    SubscriptionId, SystemStart, TopicFilter, fill_template, flow,
};

impl Received {
    pub(super) fn acknowledged(&mut self, header: &Header) -> Check {
        let sent = self.requests.last_key_value().map_or(self.node_acked, |(last, _)| Seq(*last));
        flow::newly_acked(self.node_acked, header, sent).map_err(|error| format!("{error}"))?;
        let ack = header.ack_seq;
        self.node_acked = ack;
        self.node_window = u64::from(self.unit.bytes(header.window));
        while let Some(entry) = self.requests.first_entry()
            && *entry.key() <= ack.0
        {
            let (seq, OpenRequest { request, answered, abandoned, has_receipt }) = entry.remove_entry();
            match request {
                Request::Publish { keys, .. } => {
                    let needs_answer = !keys.is_empty() || self.offered.has(Features::RECEIPTS);
                    if needs_answer && !answered && !has_receipt {
                        return Err(format!(
                            "publish {seq} with keys {keys:?} has neither receipt nor RESULTS"
                        ));
                    }
                }
                // Allowed only if either side is ending the session.
                Request::Subscribe { .. } => self.is_ending |= !answered && !abandoned,
                Request::Unsubscribe(ended) => self.channels.retain(|_, channel| {
                    channel.subscription != ended || channel.request.is_some_and(|request| request.0 > seq)
                }),
            }
        }
        Ok(())
    }

    pub(super) fn refused(&mut self, seq: Seq, ack: Seq, code: u16, outcome: Outcome) -> Check {
        let code = ErrorCode::from_number(u64::from(code)).ok_or_else(|| format!("ERROR {code}"))?;
        let Some(open) = self.requests.get_mut(&seq.0) else {
            return Err(format!("ERROR for {seq:?}, which is not open"));
        };
        if open.answered || ack.0 >= seq.0 {
            return Err(format!("{seq:?} was answered or acknowledged before: {code:?}"));
        }
        open.answered = true;
        if code == ErrorCode::NumberReused {
            return Err(format!("{seq:?} was taken for another message of its producer"));
        }
        let publish = matches!(open.request, Request::Publish { .. });
        if !publish && outcome != Outcome::NotStored {
            return Err(format!("subscription request {seq:?} has an unknown outcome"));
        }
        Ok(())
    }

    pub(super) fn receipt(&mut self, receipt: &Receipt, history: &mut History) -> Check {
        if !self.offered.has(Features::RECEIPTS) {
            return Err("a receipt without the feature".to_owned());
        }
        for n in 0..receipt.count {
            let seq = receipt.seq.plus(n);
            let Some(open) = self.requests.get_mut(&seq.0) else {
                return Err(format!("a receipt for {seq:?}, which is not open"));
            };
            let Request::Publish { topic, sent, ref keys, .. } = open.request else {
                return Err(format!("a receipt for {seq:?}, which is not a publish"));
            };
            let Position { generation, offset } = receipt.position;
            let position = Position::new(generation.0, offset.0 + u64::from(n));
            if !keys.is_empty() || std::mem::replace(&mut open.has_receipt, true) {
                return Err(format!("a second receipt for {seq:?}, or one for a publish with keys"));
            }
            history.record(receipt.partition, position, topic, Some(sent))?;
        }
        Ok(())
    }

    pub(super) fn results(&mut self, results: &Results<'_>, ack: Seq, history: &mut History) -> Check {
        let seq = results.ref_seq;
        let Some(open) = self.requests.get_mut(&seq.0).filter(|open| !open.answered && ack.0 < seq.0) else {
            return Err(format!("RESULTS for {seq:?}, which is not open"));
        };
        open.answered = true;
        let Request::Publish { topic, sent, ref keys, .. } = open.request else {
            return Err(format!("RESULTS for {seq:?}, which is not a publish"));
        };
        if keys.is_empty() || results.iter().count() != keys.len() {
            return Err(format!("{results:?} for {seq:?} with keys {keys:?}"));
        }
        for (key, result) in keys.iter().zip(results.iter()) {
            if matches!(result, KeyResult::Refused { code, .. } if code == ErrorCode::NumberReused as u16) {
                return Err(format!("{key} of {seq:?} was taken for another message of its producer"));
            }
            let KeyResult::Stored { partition, position, .. } = result else { continue };
            let mut filled = String::new();
            fill_template(topic, key, &mut filled)
                .map_err(|error| format!("{key} was accepted for {topic}: {error}"))?;
            history.record(partition, position, &filled, Some(sent))?;
        }
        Ok(())
    }

    pub(super) fn subscribed(&mut self, subscribed: &Subscribed<'_>, history: &History) -> Check {
        let id = subscribed.subscription;
        let system = id == SubscriptionId::SYSTEM;
        let (request, text, start) = if system {
            if self.system == SystemStart::None {
                return Err("SUBSCRIBED for system topics without a request".to_owned());
            }
            if self.channels.values().any(|channel| channel.subscription == id && !channel.leaving) {
                return Err("two SUBSCRIBED for system topics".to_owned());
            }
            (None, "sys.>", None)
        } else {
            let found = self.requests.iter_mut().find(|(_, open)| {
                !open.answered
                    && matches!(open.request, Request::Subscribe { subscription, .. } if subscription == id)
            });
            let Some((seq, open)) = found else {
                return Err(format!("SUBSCRIBED for {id:?} without a request"));
            };
            open.answered = true;
            let Request::Subscribe { text, start, .. } = &open.request else { unreachable!("matched above") };
            (Some(Seq(*seq)), *text, Some(start.clone()))
        };
        let expected: Vec<u32> = if TopicFilter::has_wildcard(text) {
            history.classes.partitions_of_filter(text).map(|partition| partition.number()).collect()
        } else {
            vec![history.classes.partition_of(text).number()]
        };
        if !subscribed.parts.iter().map(|part| part.partition).eq(expected.iter().copied()) {
            return Err(format!("{text} has parts other than {expected:?}"));
        }
        let mut later = self.requests.range(request.map_or(0, |seq| seq.0)..);
        let ended = later.any(|(_, open)| matches!(open.request, Request::Unsubscribe(ended) if ended == id));
        for part in subscribed.parts.iter() {
            check_start(&part, start.as_ref())?;
            let class = history.classes.iter().find(|(class, _)| u32::from(class.0) == part.partition >> 16);
            let channel = Channel {
                request,
                subscription: id,
                text: text.to_owned(),
                partition: part.partition,
                overflow: class.map_or(Overflow::Gap, |(_, class)| class.overflow),
                cursor: part.from,
                gap_due: part.gap,
                fresh: true,
                leaving: ended,
            };
            if let Some(other) = self.channels.insert(part.channel, channel)
                && !other.leaving
            {
                return Err(format!("{:?} is the channel of {} and {text}", part.channel, other.text));
            }
        }
        Ok(())
    }
}

/// Checks where a part begins.
fn check_start(part: &Part, start: Option<&OwnedStart>) -> Check {
    let from = match start {
        None | Some(OwnedStart::New | OwnedStart::Last | OwnedStart::First) => part.from,
        Some(OwnedStart::After(after)) => *after,
        Some(OwnedStart::AfterEach(cursors)) => cursors
            .iter()
            .find(|cursor| cursor.partition == part.partition)
            .map_or(Position::default(), |cursor| cursor.position),
    };
    if part.from != from || part.head < from {
        return Err(format!("P3: {part:?} does not begin at {from}"));
    }
    Ok(())
}
