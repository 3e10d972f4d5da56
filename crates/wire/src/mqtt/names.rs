//! Topic names and filters of MQTT, and their one-to-one mapping to native ones.
//!
//! | MQTT | native | rule |
//! | --- | --- | --- |
//! | `a/b`, `a/+`, `a/#` | `a.b`, `a.*`, `a.>` | separators and wildcards are exchanged |
//! | `v1.0/a b` | `v1~2E0.a~20b` | a forbidden character is `~` and its bytes in hexadecimal |
//! | `a~2Fb` | `a/b` | the same in the other direction |
//! | `/a` | `~.a` | an empty level is `~` |
//!
//! Names that already look like these forms move aside, so that no two names get the same image. The MQTT
//! level `~` is the native segment `~~`, and the MQTT text `~2E` is `~7E2E`. The escapes are those of
//! [`crate::topic_segment`], so rights with `${sub}` work for subjects with dots.

use super::reader::is_allowed;
use std::fmt::Write;

/// The escape of `~` itself.
const TILDE: &str = "7E";

/// Whether only MQTT allows a character in a level.
fn is_mqtt_only(char: char) -> bool {
    matches!(char, '.' | '*' | '>') || (char.is_whitespace() && !char.is_control())
}

/// Whether only native names allow a character in a segment.
fn is_native_only(char: char) -> bool {
    matches!(char, '/' | '+' | '#') || (!is_allowed(char) && !char.is_control())
}

/// Whether the wildcards of a topic filter are in valid places (section 4.7.1).
#[must_use]
pub fn is_filter(filter: &str) -> bool {
    let levels = filter.strip_suffix("/#").unwrap_or(filter);
    let is_valid = |level: &str| level == "+" || !level.contains(['+', '#']);
    !filter.is_empty() && (filter == "#" || levels.split('/').all(is_valid))
}

/// Whether a native filter looks as if it were written with the wildcards of MQTT by mistake.
#[must_use]
pub fn has_mqtt_wildcard(filter: &str) -> bool {
    filter.split(['.', '/']).any(|level| matches!(level, "+" | "#"))
}

/// The advice for such a filter.
pub const NATIVE_SPELLING: &str = "write '.' for the '/' of MQTT, '*' for '+', and '>' for '#'";

/// Splits `$share/NAME/FILTER` into the name and the filter. Any other filter has no name.
#[must_use]
pub fn split_shared(filter: &str) -> (Option<&str>, &str) {
    let Some(rest) = filter.strip_prefix("$share/") else { return (None, filter) };
    let (name, filter) = rest.split_once('/').unwrap_or((rest, ""));
    (Some(name), filter)
}

/// Replaces the content of `out` by the native form of an MQTT topic name or filter. The result may exceed
/// the limits of native names.
///
/// Unlike `#`, the wildcard `>` does not match the parent level, so a filter that ends with `/#` needs a
/// second subscription.
pub fn to_native(name: &str, out: &mut String) {
    out.clear();
    for (at, level) in name.split('/').enumerate() {
        out.extend((at > 0).then_some('.'));
        match level {
            "+" => out.push('*'),
            "#" => out.push('>'),
            _ if level.bytes().all(|byte| byte == b'~') => out.extend(["~", level]),
            _ => translate(level, is_mqtt_only, is_native_only, out),
        }
    }
}

/// Replaces the content of `out` by the MQTT form of a native topic name or filter.
pub fn from_native(name: &str, out: &mut String) {
    out.clear();
    // This is the path of nearly all deliveries.
    if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_')) {
        return out.extend(name.bytes().map(|byte| if byte == b'.' { '/' } else { char::from(byte) }));
    }
    for (at, segment) in name.split('.').enumerate() {
        out.extend((at > 0).then_some('/'));
        match segment {
            "*" => out.push('+'),
            ">" => out.push('#'),
            _ if segment.bytes().all(|byte| byte == b'~') => {
                out.push_str(segment.get(1..).unwrap_or_default())
            }
            _ => translate(segment, is_native_only, is_mqtt_only, out),
        }
    }
}

/// Appends one level. Characters that only the source allows are escaped, and the escapes of those that only
/// the target allows are resolved.
fn translate(level: &str, is_of_source: fn(char) -> bool, is_of_target: fn(char) -> bool, out: &mut String) {
    let mut rest = level;
    while let Some(char) = rest.chars().next() {
        rest = &rest[char.len_utf8()..];
        if is_of_source(char) {
            char.encode_utf8(&mut [0; 4]).bytes().for_each(|byte| _ = write!(out, "~{byte:02X}"));
            continue;
        }
        let digits = if char == '~' { rest.trim_start_matches(TILDE) } else { rest };
        match (char == '~').then(|| escaped(digits)).flatten() {
            Some((plain, after)) if is_of_target(plain) && digits.len() == rest.len() => {
                out.push(plain);
                rest = after;
            }
            Some((plain, _)) if is_of_target(plain) => {
                out.push('~');
                rest = &rest[TILDE.len()..];
            }
            Some((plain, _)) if is_of_source(plain) => out.extend(["~", TILDE]),
            Some(_) | None => out.push(char),
        }
    }
}

/// Reads an escaped character whose first `~` is already consumed, and returns it with the rest of the text.
fn escaped(mut text: &str) -> Option<(char, &str)> {
    let mut bytes = [0; 4];
    for length in 1..=bytes.len() {
        let (digits, rest) = text.split_at_checked(2)?;
        let is_upper_hex = digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'A'..=b'F'));
        bytes[length - 1] = u8::from_str_radix(digits, 16).ok().filter(|_| is_upper_hex)?;
        if let Ok(decoded) = str::from_utf8(&bytes[..length]) {
            return decoded.chars().next().map(|char| (char, rest));
        }
        text = rest.strip_prefix('~')?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{TopicName, topic_segment};
    use proptest::prelude::*;

    fn native(name: &str) -> String {
        let mut out = String::new();
        to_native(name, &mut out);
        out
    }

    fn mqtt(name: &str) -> String {
        let mut out = String::new();
        from_native(name, &mut out);
        out
    }

    #[test]
    fn names_map_as_documented() {
        for (of_mqtt, of_native) in [
            ("a/+/#", "a.*.>"),
            ("spBv1.0/a b", "spBv1~2E0.a~20b"),
            ("/a//", "~.a.~.~"),
            ("a~2Fb/~/~2E/x~y", "a/b.~~.~7E2E.x~y"),
            ("$SYS/ü\u{a0}", "$SYS.ü~C2~A0"),
        ] {
            assert_eq!((native(of_mqtt).as_str(), mqtt(of_native).as_str()), (of_native, of_mqtt));
        }
        assert_eq!(native("ann@example.org"), topic_segment("ann@example.org"));
    }

    #[test]
    fn wildcards_must_be_whole_levels() {
        assert!(["#", "+", "/", "/#", "a/+/b/#"].into_iter().all(is_filter));
        assert!(!["", "a#", "#/a", "a/+b", "#/#", "a/##"].into_iter().any(is_filter));
    }

    proptest! {
        #[test]
        fn each_mqtt_name_has_its_own_native_name(name in "(a|/|\\.|\\*| |~|7E|2E|2F|C2|~A0|\u{a0}){1,12}") {
            prop_assert_eq!(TopicName::check(&native(&name)), Ok(()));
            prop_assert_eq!(mqtt(&native(&name)), name);
        }

        #[test]
        fn each_native_name_has_its_own_mqtt_name(
            name in "(a|/|a\\.a|\\+|#|~|7E|2E|2F|EF~BF~BF|\u{ffff}){1,12}"
        ) {
            prop_assert_eq!(mqtt(&name).find(['+', '#', '\u{ffff}']), None);
            prop_assert_eq!(native(&mqtt(&name)), name);
        }
    }
}
