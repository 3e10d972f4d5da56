//! The bodies of the messages of the workload, each of which names its publish.

use super::PublishId;

/// Body of a publish: its id and padding.
#[must_use]
pub fn body(publish: PublishId, pad: usize) -> Vec<u8> {
    let PublishId { publisher, process, number } = publish;
    let mut body = format!("{publisher}.{process}.{number}|").into_bytes();
    body.extend((0..pad).map(|at| b'a' + (at % 26) as u8));
    body
}

/// The publish of a body; `None` if the body is damaged.
#[must_use]
pub fn publish_of(body: &[u8]) -> Option<PublishId> {
    let end = body.iter().position(|byte| *byte == b'|')?;
    let padded = body[end + 1..].iter().enumerate().all(|(at, byte)| *byte == b'a' + (at % 26) as u8);
    let mut parts = std::str::from_utf8(&body[..end]).ok()?.split('.').map(str::parse::<u64>);
    let mut next = || parts.next()?.ok();
    let publisher = next()? as usize;
    let process = next()? as usize;
    let number = next()?;
    padded.then_some(PublishId { publisher, process, number })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publish_id_round_trips_through_body() {
        let publish = PublishId { publisher: 3, process: 1, number: 77 };
        assert_eq!(publish_of(&body(publish, 40)), Some(publish));
        assert_eq!(publish_of(&body(publish, 0)), Some(publish));
        assert_eq!(publish_of(b"3.1.77|abd"), None);
        assert_eq!(publish_of(b"3.1.|"), None);
    }
}
