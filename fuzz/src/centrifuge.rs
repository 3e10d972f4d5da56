//! The codec for Centrifugo's SDKs. Its own code for the path of a message is compared with that of `prost`.

use multibeam_wire::centrifuge::{
    Command, Event, Message, Publication, PublicationPush, PublishCommand, PublishRequest, Push,
    RECORD_BYTES_MAX, Reply, Request, Response, decode, encode, next_record,
};
use multibeam_wire::{Headers, Offset, Step};

/// The bytes are the records of a client.
///
/// # Panics
/// If the decoders disagree, or if a record changes when it is encoded again or arrives in pieces.
pub fn centrifuge(mut bytes: &[u8]) {
    while let Ok(Step::Frame(record, length)) = next_record(bytes, RECORD_BYTES_MAX) {
        let whole = bytes.split_off(..length).unwrap_or_default();
        for cut in [0, length / 2, length - 1] {
            let is_partial = matches!(
                next_record(&whole[..cut], RECORD_BYTES_MAX),
                Ok(Step::Partial(needed)) if cut < needed && needed <= length
            );
            assert!(is_partial, "{cut} bytes of {whole:?} are not incomplete");
        }
        let command = decode::<Command>(record);
        if let Ok(command) = &command {
            let mut encoded = Vec::new();
            encode(command, &mut encoded);
            assert_eq!(Command::decode_length_delimited(&encoded[..]).as_ref(), Ok(command));
        }
        let start = PublishCommand::recognize_start(record);
        if let Some(publish) = PublishCommand::recognize(record) {
            assert_eq!(command, Ok(owned(&publish)), "the decoders disagree about {whole:?}");
            assert_eq!(start, Some(PublishCommand { data: &[], ..publish }));
            check_push(&publish);
        }
    }
}

fn owned(publish: &PublishCommand<'_>) -> Command {
    let request = PublishRequest { channel: publish.channel.into(), data: publish.data.into(), kind: 0 };
    Command { id: publish.id, request: Some(Request::Publish(request)) }
}

/// Encodes the push that subscribers would get, and decodes it with `prost`.
fn check_push(publish: &PublishCommand<'_>) {
    let offset = u64::from(publish.id).pow(2);
    let push = PublicationPush {
        channel: publish.channel,
        offset: Offset(offset),
        time_ms: publish.id.into(),
        sender: "",
        headers: Headers::default(),
        gap: None,
        data_bytes: publish.data.len(),
    };
    let mut encoded = Vec::new();
    push.encode_head(&mut encoded);
    encoded.extend_from_slice(publish.data);

    let publication = Publication {
        data: publish.data.into(),
        offset,
        time_ms: publish.id.into(),
        ..Publication::default()
    };
    let expected = Push { channel: publish.channel.into(), event: Some(Event::Publication(publication)) };
    let reply = Reply::decode_length_delimited(&encoded[..]);
    assert_eq!(reply, Ok(Reply { id: 0, response: Some(Response::Push(expected)) }));
}
