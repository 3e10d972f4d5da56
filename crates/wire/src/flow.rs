//! Flow control rules that both sides of a connection check: sequence numbers, acknowledgements, window.
//!
//! ```text
//!   sender:    acked ─────────── sent                  newly_acked(acked, header, sent)
//!                    in flight ≤ window                fits_window(window, in flight, next)
//!   receiver:        last ──► last + 1                 in_order(last, header)
//! ```

use crate::header::{HEADER_BYTES, Header};
use crate::ids::Seq;
use crate::rejection::Misbehaved;

/// Checks the sequence number of a frame; `last` is the last one received. A sequenced frame has the next
/// number, any other frame repeats the last one.
///
/// # Errors
/// [`Misbehaved::SeqBroken`].
pub fn in_order(last: Seq, header: &Header) -> Result<(), Misbehaved> {
    let expected = if header.frame_type.sequenced() { last.next() } else { last };
    if header.seq == expected {
        Ok(())
    } else {
        Err(Misbehaved::SeqBroken { frame: header.frame_type.label(), expected, found: header.seq })
    }
}

/// Number of frames that the cumulative acknowledgement in a header covers beyond the previous one, `acked`.
/// `sent` is the last frame sent.
///
/// # Errors
/// [`Misbehaved::AckInvalid`] if it goes backwards or beyond `sent`.
pub fn newly_acked(acked: Seq, header: &Header, sent: Seq) -> Result<u32, Misbehaved> {
    let in_flight = acked.distance(sent);
    debug_assert!(in_flight >= 0, "acknowledged up to {acked:?}, sent up to {sent:?}");
    let newly = acked.distance(header.ack_seq);
    if newly < 0 || newly > in_flight {
        let frame = header.frame_type.label();
        let ack = header.ack_seq;
        return Err(Misbehaved::AckInvalid { frame, acked, ack, sent });
    }
    Ok(newly.cast_unsigned())
}

/// What a DATA frame counts against the window of its receiver: its length with the fixed header, whatever
/// header it is sent with. So small messages are limited too, and no count of messages is needed. Other
/// frames count nothing.
#[must_use]
pub const fn credit(payload_bytes: u32) -> u32 {
    HEADER_BYTES as u32 + payload_bytes
}

/// Whether a DATA frame with this [`credit`] may be sent while `in_flight` of earlier ones is not
/// acknowledged. While nothing is in flight, any window but 0 allows one frame of any size.
#[must_use]
pub const fn fits_window(window_bytes: u64, in_flight: u64, credit: u64) -> bool {
    if in_flight == 0 { window_bytes > 0 } else { in_flight.saturating_add(credit) <= window_bytes }
}

/// The receiver's side of [`fits_window`].
///
/// # Errors
/// [`Misbehaved::WindowExceeded`].
pub const fn within_window(window_bytes: u64, in_flight: u64, credit: u64) -> Result<(), Misbehaved> {
    if fits_window(window_bytes, in_flight, credit) {
        Ok(())
    } else {
        Err(Misbehaved::WindowExceeded { in_flight, credit, window_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::FrameType;
    use proptest::prelude::*;

    fn header(frame_type: FrameType, seq: u32) -> Header {
        Header { frame_type, seq: Seq(seq), ack_seq: Seq(0), window: 0, len: 0 }
    }

    #[test]
    fn only_sequenced_frames_advance_the_sequence_number() {
        assert_eq!(in_order(Seq(u32::MAX), &header(FrameType::Data, 0)), Ok(()));
        assert_eq!(in_order(Seq(7), &header(FrameType::Ack, 7)), Ok(()));
        let broken = |frame, expected, found| {
            Err(Misbehaved::SeqBroken { frame, expected: Seq(expected), found: Seq(found) })
        };
        assert_eq!(in_order(Seq(7), &header(FrameType::Data, 7)), broken("DATA", 8, 7));
        assert_eq!(in_order(Seq(7), &header(FrameType::Data, 9)), broken("DATA", 8, 9));
        assert_eq!(in_order(Seq(7), &header(FrameType::Ack, 8)), broken("ACK", 7, 8));
    }

    #[test]
    fn window_may_be_filled_to_the_last_byte() {
        assert!(fits_window(100, 96, 4));
        assert!(!fits_window(100, 97, 4));
        assert!(fits_window(1, 0, 4));
        assert!(!fits_window(0, 0, 0));
        assert!(!fits_window(1, 1, 1));
    }

    proptest! {
        /// Compares with plain integers, including wrap-around.
        #[test]
        fn acknowledgements_outside_the_sent_range_are_rejected(
            acked: u32,
            in_flight in 0u32..100_000,
            step in -100_000i32..200_000
        ) {
            let at = |n: i64| Seq((i64::from(acked) + n) as u32);
            let header = Header { ack_seq: at(step.into()), ..header(FrameType::Ack, 0) };
            let newly = newly_acked(at(0), &header, at(in_flight.into()));
            if (0..=i64::from(in_flight)).contains(&step.into()) {
                prop_assert_eq!(newly, Ok(step.cast_unsigned()));
            } else {
                prop_assert!(newly.is_err());
            }
        }

        #[test]
        fn bytes_in_flight_stay_within_the_window(
            window in 0u64..5_000,
            frames in proptest::collection::vec((1u64..3_000, 0usize..3), 1..60)
        ) {
            let mut in_flight = std::collections::VecDeque::new();
            for (payload, acked) in frames {
                let bytes: u64 = in_flight.iter().sum();
                let is_within = within_window(window, bytes, payload).is_ok();
                prop_assert_eq!(fits_window(window, bytes, payload), is_within);
                if fits_window(window, bytes, payload) {
                    in_flight.push_back(payload);
                    prop_assert!(bytes + payload <= window || in_flight.len() == 1);
                    prop_assert!(window > 0);
                }
                in_flight.drain(..acked.min(in_flight.len()));
            }
        }
    }
}
