//! The secret topic of the console, and [`topic_for_log`], which keeps that secret out of the debug log.

use multibeam_wire::limits::TOPIC_BYTES_MAX;

/// Start of the topic of the console. The rest is a secret that the admin server tells.
pub const CONSOLE_PREFIX: &str = "$.console-";

/// The same prefix in the spelling of MQTT.
const MQTT_CONSOLE_PREFIX: &str = "$/console-";

/// A topic or filter in the form in which it may be logged: without the secret of the console, and no longer
/// than a valid name. It accepts native names and those of MQTT.
pub fn topic_for_log(text: &str) -> &str {
    if text.contains(CONSOLE_PREFIX) || text.contains(MQTT_CONSOLE_PREFIX) {
        CONSOLE_PREFIX
    } else {
        &text[..text.floor_char_boundary(TOPIC_BYTES_MAX)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_gets_neither_the_secret_of_the_console_nor_an_overlong_name() {
        for text in ["$.console-secret", "$/console-secret", "$share/group/$/console-secret"] {
            assert_eq!(topic_for_log(text), CONSOLE_PREFIX);
        }
        assert_eq!(topic_for_log("chat.1"), "chat.1");
        assert!(topic_for_log(&"é".repeat(TOPIC_BYTES_MAX)).len() <= TOPIC_BYTES_MAX);
    }
}
