//! All integration tests of this crate, in one binary: linking each file by itself takes longer than running
//! it.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod document;
#[path = "support/drawn.rs"]
mod drawn;
#[path = "support/drawn_link.rs"]
mod drawn_link;
mod encoding;
mod frames;
mod goldens;
mod hostile;
mod links;
#[path = "support/notation.rs"]
mod notation;
mod proxy_header;
#[path = "support/reference.rs"]
mod reference;
#[path = "support/rendering.rs"]
mod rendering;
#[path = "support/stream.rs"]
mod stream;
mod topics;
#[path = "support/values.rs"]
mod values;
