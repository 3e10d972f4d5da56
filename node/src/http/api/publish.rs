//! `POST /v1/publish/{topic}` and `POST /v1/publish`: store one message or many.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::server::Peer;
use super::super::shares::Charge;
use super::super::{Admin, receive_in_time};
use super::messages::{self, Checked, Options};
use super::{closed, respond_charged, respond_json};
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Method, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use multibeam_broker::commands::call::{CallMessage, CallRequest, CallResult};
use multibeam_broker::commands::command::{PublishRefusal, Stored};
use multibeam_broker::http::{PublishResult, Receipt};
use multibeam_wire::{self as wire, ErrorCode};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use smol_str::SmolStr;
use std::fmt::Display;
use std::future::poll_fn;
use std::pin::Pin;

/// The body of a request with many messages may have this length, even if messages have to be small.
const BATCH_BYTES_MIN: usize = 512 * 1024;

/// The first buffer for a body of unknown length.
const CHUNKED_BYTES: usize = 64 * 1024;

/// A larger batch takes so long to parse that other requests have to get a turn after it.
const SMALL_BATCH_BYTES: usize = 16 * 1024;

static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

const KEY_BYTES_MAX: usize = multibeam_wire::limits::IDEMPOTENCY_KEY_BYTES_MAX;

/// The charge for the outcome of one topic, and for its part of the answer, without the topic itself.
const OUTCOME_BYTES: usize = 768;

/// The longest receipt as JSON, without its topic.
const RECEIPT_BYTES: usize = 112;

/// A connection keeps a map of up to this many headers, which takes a few KiB, for its next request.
const RECYCLED_HEADERS_MAX: usize = 24;

/// The body of a request, as hyper or axum passes it.
trait RequestBody: hyper::body::Body<Data = Bytes, Error: Display> + Unpin {}

impl RequestBody for Incoming {}
impl RequestBody for Body {}

/// A topic, and what became of the message for it.
type Outcome = (SmolStr, Result<Receipt, Problem>);

#[derive(Serialize)]
struct Results {
    results: Vec<PublishResult>,
}

/// The topic in the path of `/v1/publish/{topic}`, which is still percent-encoded. `None` for any other path.
pub(super) fn encoded_topic(uri: &Uri) -> Option<&str> {
    uri.path().strip_prefix("/v1/publish/").filter(|topic| !topic.is_empty() && !topic.contains('/'))
}

/// `POST /v1/publish/{topic}`: stores the body as one message, and answers with its receipt. The path has an
/// [`encoded_topic`].
pub(super) async fn one(admin: &Admin, peer: &Peer, request: Request<Incoming>) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    if parts.method != Method::POST {
        return Ok((StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "POST")]).into_response());
    }
    let head = Caller::new(&parts, admin, peer).await.and_then(|caller| {
        let topic = decode_topic(&parts.uri)?;
        let options = Options::from_query(parts.uri.query().unwrap_or_default())?;
        Ok((caller, topic, options, idempotency_key(&parts.headers)?))
    });
    // The headers refer to the input buffer of the connection, which hyper can only use again once they are
    // gone.
    let headers = recycle_headers(parts);
    let (caller, topic, options, key) = match head {
        Ok(head) => head,
        Err(problem) => return Err(discard(admin, body, problem).await),
    };
    let has_key = key.is_some();
    let read = read(admin, &caller, body, admin.message_bytes_max, Some(&topic)).await;
    let (body, mut charge) = read.map_err(unsent(has_key))?;
    let checked = options.check(topic, None, body);
    charge.add(answer_bytes(&checked)).map_err(unsent(has_key))?;
    let request = CallRequest::Publish { key, messages: vec![checked.message?] };
    let called = admin.calls.call(&caller, request, charge).await;
    let (results, charge) = results_of(admin, &caller, has_key, called)?;
    let topic = &checked.topics[0];
    let stored =
        results[0].map_err(|refusal| refused(admin, &caller, topic, refusal, has_key, &mut false))?;
    respond_charged(StatusCode::OK, headers, receipt_json(topic, stored), charge)
}

/// Drops the header of a request, and returns an empty map for the headers of the response. hyper parses the
/// next request into that map, so a connection needs no allocation for its headers.
fn recycle_headers(parts: Parts) -> HeaderMap {
    let mut headers = parts.headers;
    if headers.capacity() > RECYCLED_HEADERS_MAX {
        return HeaderMap::new();
    }
    headers.clear();
    headers
}

/// A [`Receipt`] as one line of JSON. This takes a fraction of the time that `Display` and serde need for it.
fn receipt_json(topic: &str, Stored { partition, position, replicas }: Stored) -> Vec<u8> {
    let mut json = Vec::with_capacity(RECEIPT_BYTES + topic.len());
    json.extend_from_slice(br#"{"topic":"#);
    serde_json::to_writer(&mut json, topic).expect("a vector takes any string");
    let mut append = |text: &str, number: u64| {
        json.extend_from_slice(text.as_bytes());
        serde_json::to_writer(&mut json, &number).expect("a vector takes any number");
    };
    append(r#","partition":""#, partition.class.0.into());
    append("/", partition.index.into());
    append(r#"","position":""#, position.generation.0);
    append(":", position.offset.0);
    append(r#"","replicas":"#, replicas.into());
    json.extend_from_slice(b"}\n");
    json
}

fn decode_topic(uri: &Uri) -> Result<String, Problem> {
    let topic = percent_decode_str(encoded_topic(uri).unwrap_or_default()).decode_utf8();
    let invalid = |_| Problem::refused(ErrorCode::TopicInvalid, "the topic in the URL is not valid UTF-8");
    topic.map(String::from).map_err(invalid)
}

fn idempotency_key(headers: &HeaderMap) -> Result<Option<Vec<u8>>, Problem> {
    match headers.get(&IDEMPOTENCY_KEY) {
        Some(key) if !(1..=KEY_BYTES_MAX).contains(&key.len()) => Err(Problem::malformed(format!(
            "the Idempotency-Key header must be 1 to {KEY_BYTES_MAX} bytes long"
        ))),
        key => Ok(key.map(|key| key.as_bytes().to_vec())),
    }
}

/// `POST /v1/publish`: answers with a receipt or an error for each topic of a batch. The status is 207 unless
/// all are stored.
pub(super) async fn many(
    State(admin): State<Admin>,
    caller: Result<Caller, Problem>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let key = idempotency_key(&headers);
    drop(headers);
    let (caller, key) = match caller.and_then(|caller| Ok((caller, key?))) {
        Ok(head) => head,
        Err(problem) => return Err(discard(&admin, body, problem).await),
    };
    let (body, charge) =
        read(&admin, &caller, body, batch_bytes_max(&admin), None).await.map_err(unsent(key.is_some()))?;
    let messages = if body.len() <= SMALL_BATCH_BYTES {
        messages::batch(&body)?
    } else {
        let _costly = charge.begin_costly().await.map_err(unsent(key.is_some()))?;
        admin.in_turn(|| messages::batch(&body)).await?
    };
    drop(body);
    let (outcomes, charge) = store(&admin, &caller, key, messages, charge).await?;
    let is_stored = outcomes.iter().all(|(_, outcome)| outcome.is_ok());
    let result = |(topic, outcome): Outcome| match outcome {
        Ok(receipt) => PublishResult::Stored(receipt),
        Err(problem) => PublishResult::Failed { topic: topic.into(), error: problem.body },
    };
    let results = outcomes.into_iter().map(result).collect();
    respond_json(
        if is_stored { StatusCode::OK } else { StatusCode::MULTI_STATUS },
        &Results { results },
        charge,
    )
}

/// The longest body of a request with many messages. The longest message fits in Base64.
fn batch_bytes_max(admin: &Admin) -> usize {
    BATCH_BYTES_MIN.max(admin.message_bytes_max / 2 * 3)
}

/// Refuses a message or a batch of this length, and logs that.
fn too_large(admin: &Admin, caller: &Caller, topic: Option<&str>, bytes: usize, bytes_max: usize) -> Problem {
    let what = topic
        .map_or_else(|| "the batch".to_owned(), |topic| format!("the message for the topic {topic:.255}"));
    let error = format!(
        "{what} is too large: it has at least {bytes} bytes, but limits.message_bytes_max \
         allows only {bytes_max}"
    );
    admin.log_refusal(caller.address, Problem::refused(ErrorCode::BodyTooLong, error))
}

/// Adds the outcome to the problem of a request that has not reached a partition. With an idempotency key, an
/// earlier attempt may have.
fn unsent(has_key: bool) -> impl FnOnce(Problem) -> Problem {
    move |problem| problem.with_outcome(!has_key)
}

/// Reads the body of a refused request without keeping it, and returns the problem. hyper closes a connection
/// with unread input, which could destroy the answer, and would fail the caller's next request.
async fn discard(admin: &Admin, mut body: impl RequestBody, problem: Problem) -> Problem {
    let receive = async {
        let mut received = 0;
        while received <= 2 * batch_bytes_max(admin)
            && let Ok(Some(data)) = next_data(&mut body).await
        {
            received += data.len();
        }
    };
    let _ = receive_in_time(receive).await;
    problem
}

/// The next piece of a body, or `None` at its end.
async fn next_data(body: &mut impl RequestBody) -> Result<Option<Bytes>, Problem> {
    if body.is_end_stream() {
        return Ok(None);
    }
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
    Ok(frame.transpose().map_err(Problem::malformed)?.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Reads a body, if the caller may publish at all and has the bytes for it. Returns it with its charge.
/// `topic` is only for the text of an error, and is `None` for a batch. The rest of a refused body is read
/// and discarded.
async fn read(
    admin: &Admin,
    caller: &Caller,
    mut body: impl RequestBody,
    bytes_max: usize,
    topic: Option<&str>,
) -> Result<(Vec<u8>, Charge), Problem> {
    let too_long = |bytes| too_large(admin, caller, topic, bytes, bytes_max);
    let announced = body.size_hint().exact().map(|bytes| bytes.try_into().unwrap_or(usize::MAX));
    let announced = announced.unwrap_or(CHUNKED_BYTES.min(bytes_max));
    let receive = async {
        if !caller.policy.may_publish_anything(caller.authorization()) {
            return Err(caller.forbidden(admin, "publish", "any topic"));
        }
        if announced > bytes_max {
            return Err(too_long(announced));
        }
        // The messages of a batch are copied out of it.
        let mut charge = caller.charge(2 * announced)?;
        let mut bytes = Vec::with_capacity(announced);
        while let Some(data) = next_data(&mut body).await? {
            if bytes.len() + data.len() > bytes_max {
                return Err(too_long(bytes.len() + data.len()));
            }
            append(&mut bytes, &data, bytes_max, &mut charge)?;
        }
        Ok((bytes, charge))
    };
    let received = match receive_in_time(receive).await {
        Ok(Err(problem)) => Err(discard(admin, body, problem).await),
        received => received.flatten(),
    };
    // The node no longer waits for the client, so this connection is not the first to be closed at a limit.
    caller.slot.set_served(true);
    received
}

/// Appends to a body, and charges for its growth.
fn append(bytes: &mut Vec<u8>, data: &[u8], bytes_max: usize, charge: &mut Charge) -> Result<(), Problem> {
    let length = bytes.len() + data.len();
    if length > bytes.capacity() {
        let capacity = (2 * length).min(bytes_max);
        charge.resize(2 * capacity)?;
        bytes.reserve_exact(capacity - bytes.len());
    }
    bytes.extend_from_slice(data);
    Ok(())
}

/// Publishes the valid messages, and returns the outcome for each topic of all messages. `key` is the
/// idempotency key of the request. An error applies to the request as a whole.
async fn store(
    admin: &Admin,
    caller: &Caller,
    key: Option<Vec<u8>>,
    checked: Vec<Checked>,
    mut charge: Charge,
) -> Result<(Vec<Outcome>, Charge), Problem> {
    let has_key = key.is_some();
    charge.add(checked.iter().map(answer_bytes).sum()).map_err(unsent(has_key))?;
    let mut messages = Vec::with_capacity(checked.len());
    let mut topics = Vec::with_capacity(checked.len());
    for (index, Checked { topics: own, message }) in checked.into_iter().enumerate() {
        let invalid_before = index - messages.len();
        let message = message.and_then(|message| match message.body.len() {
            bytes if bytes > admin.message_bytes_max => {
                Err(too_large(admin, caller, Some(&message.topic), bytes, admin.message_bytes_max))
            }
            _ => Ok(message),
        });
        let problem = message.map(|message| messages.push(CallMessage { invalid_before, ..message })).err();
        topics.extend(own.into_iter().map(|topic| (topic, problem.clone())));
    }
    let (results, charge) = if messages.is_empty() {
        (Vec::new(), charge)
    } else {
        let called = admin.calls.call(caller, CallRequest::Publish { key, messages }, charge).await;
        results_of(admin, caller, has_key, called)?
    };
    let mut results = results.into_iter();
    let mut is_logged = false;
    let outcome = |(topic, problem): (SmolStr, Option<Problem>)| {
        let result = problem.map_or_else(|| Ok(results.next().expect("each topic has a result")), Err);
        let receipt = result.and_then(|result| match result {
            Ok(Stored { partition, position, replicas }) => {
                Ok(Receipt::new(topic.clone(), partition, position, replicas.into()))
            }
            Err(refusal) => Err(refused(admin, caller, &topic, refusal, has_key, &mut is_logged)),
        });
        (topic, receipt)
    };
    Ok((topics.into_iter().map(outcome).collect(), charge))
}

/// The charge for the part of the answer that concerns one message. It is taken before the call, because an
/// answer can't be refused once the messages are stored. An error may quote the topic again.
fn answer_bytes(message: &Checked) -> usize {
    message.topics.iter().map(|topic| OUTCOME_BYTES + 8 * topic.len()).sum()
}

/// The result for each topic of a call. An error applies to the request as a whole.
fn results_of(
    admin: &Admin,
    caller: &Caller,
    has_key: bool,
    called: Result<(CallResult, Charge), Problem>,
) -> Result<(Vec<Result<Stored, PublishRefusal>>, Charge), Problem> {
    // `false`: the shard may have stored the messages, so their outcome is unknown.
    let (results, charge) = match called.map_err(|problem| problem.with_outcome(false))? {
        (CallResult::Published(results), charge) => (results, charge),
        (other, _) => return Err(unsent(has_key)(closed(admin, caller, other))),
    };
    if let [Err(PublishRefusal { code: code @ ErrorCode::PublishRate, .. }), ..] = results[..] {
        return Err(unsent(has_key)(Problem::refused(code, code.sentence())));
    }
    Ok((results, charge))
}

/// The problem of a message that a shard has refused. `Caller::forbidden` writes to the log, so it is used
/// only for the first forbidden topic of a request, which sets `is_logged`.
fn refused(
    admin: &Admin,
    caller: &Caller,
    topic: &str,
    PublishRefusal { code, outcome }: PublishRefusal,
    has_key: bool,
    is_logged: &mut bool,
) -> Problem {
    let problem = if code == ErrorCode::Forbidden && !std::mem::replace(is_logged, true) {
        caller.forbidden(admin, "publish", topic)
    } else {
        Problem::refused(code, if has_key { sentence_with_key(code) } else { code.sentence() })
    };
    problem.with_outcome(outcome == wire::Outcome::NotStored)
}

/// Explains an error in terms of the idempotency key, because callers know nothing of producers and sequence
/// numbers.
#[allow(clippy::wildcard_enum_match_arm, reason = "the other errors have nothing to do with the key")]
const fn sentence_with_key(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::NumberReused => {
            "This Idempotency-Key was already used for a different message. Use a new key \
             for each new request."
        }
        ErrorCode::NumberPassed => {
            "A later message of a request with this Idempotency-Key is already stored, so this message can't \
             be stored with that key. Publish it in a new request with a new key."
        }
        ErrorCode::DedupExpired => {
            "The partition can't tell whether this message is stored, because it has forgotten some \
             idempotency keys. Send the request again with the same key, which causes a duplicate only if \
             this key is among them."
        }
        _ => code.sentence(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;
    use multibeam_model::class::PartitionId;
    use multibeam_wire::Position;

    fn stored(partition: u32, generation: u64, offset: u64, replicas: u8) -> Stored {
        let position = Position::new(generation, offset);
        Stored { partition: PartitionId::from_number(partition), position, replicas }
    }

    #[test]
    fn receipt_of_one_message_has_the_same_json_as_in_a_batch() {
        let largest = stored(u32::MAX, u64::MAX, u64::MAX, u8::MAX);
        for stored in [stored(0, 0, 0, 0), stored(0x2_0007, 1_798_301_129_131, 42, 3), largest] {
            for topic in ["news.1", "größe.\"a\\b\""] {
                let receipt = Receipt::new(topic, stored.partition, stored.position, stored.replicas.into());
                let expected = serde_json::to_string(&receipt).unwrap() + "\n";
                assert_eq!(String::from_utf8(receipt_json(topic, stored)).unwrap(), expected);
            }
        }
        assert!(receipt_json("", largest).len() <= RECEIPT_BYTES);
    }

    #[test]
    fn recycled_headers_are_empty_and_small() {
        for (count, is_kept) in [(4, true), (RECYCLED_HEADERS_MAX + 1, false)] {
            let (mut parts, ()) = Request::new(()).into_parts();
            for index in 0..count {
                let name = HeaderName::try_from(format!("x-{index}")).unwrap();
                parts.headers.insert(name, HeaderValue::from_static("secret"));
            }
            let headers = recycle_headers(parts);
            assert!(headers.is_empty());
            assert_eq!(headers.capacity() > 0, is_kept, "{count}");
        }
    }
}
