//! The back end of an application, which checks the passwords of MQTT clients.

use serde_json::{Value, json};

pub(crate) const RIGHT_PASSWORD: &str = "right";

/// Returns the status and the body of the response to a request of a node.
pub(super) fn answer_login(request: &str) -> Result<(u16, Vec<u8>), String> {
    let request: Value = serde_json::from_str(request).map_err(|error| error.to_string())?;
    match request["password"].as_str() {
        Some(RIGHT_PASSWORD) => {
            let claims = json!({ "sub": request["username"], "subscribe": ["operator.*"] });
            Ok((200, claims.to_string().into_bytes()))
        }
        Some("overloaded") => Ok((500, Vec::new())),
        Some("garbled") => Ok((200, b"<html>".to_vec())),
        Some("unreachable") => Err("connection refused".to_owned()),
        Some(_) | None => Ok((401, Vec::new())),
    }
}
