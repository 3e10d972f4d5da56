//! Fuzz targets as plain functions of bytes, so that an ordinary test can replay the corpus.
//!
//! * [`event_loop`]: a node with the scripted kernel; see `multibeam_testkit::script`.
//! * [`client_frame`], [`peer_frame`], [`chunked_decoder`], [`compact`]: the codec.
//! * [`mqtt`](fn@mqtt): the codec of MQTT.
//! * [`centrifuge`](fn@centrifuge): the codec for Centrifugo's SDKs.
//! * [`websocket`], [`tls_records`]: the transports.

#![forbid(unsafe_code)]

mod centrifuge;
mod codec;
mod mqtt;
mod transport;

pub use centrifuge::centrifuge;
pub use codec::{chunked_decoder, client_frame, compact, peer_frame};
pub use mqtt::mqtt;
pub use transport::{tls_records, websocket};

/// Runs the bytes as a script.
///
/// # Panics
/// If the script violates a guarantee.
#[cfg(feature = "full")]
pub fn event_loop(bytes: &[u8]) {
    if let Err(error) = multibeam_testkit::script::run(bytes) {
        panic!("{error}");
    }
}
