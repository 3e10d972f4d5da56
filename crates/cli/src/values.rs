//! Parsers of command line values.

use anyhow::{Context as _, Result, anyhow};
use multibeam_client::{Cursor, TcpConnector, TlsConnector};
use multibeam_wire::{TopicFilter, TopicName};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Longest time: the limit of a time to live.
const SPAN_MAX: Duration = Duration::from_millis(u32::MAX as u64);

const RATE_MAX: f64 = 1e7;

pub(super) fn topic(text: &str) -> Result<String> {
    TopicName::check(text)?;
    Ok(text.to_owned())
}

/// Parses a filter. A topic name is a valid filter too.
pub(super) fn filter(text: &str) -> Result<String> {
    TopicFilter::check(text)?;
    Ok(text.to_owned())
}

/// Checks that a cursor has the form that this topic or filter needs.
pub(super) fn check_cursor(topic: &str, cursor: &Cursor) -> Result<(), &'static str> {
    match (TopicFilter::has_wildcard(topic), cursor.position()) {
        (true, Some(_)) => {
            Err("the cursor of a filter needs a position for each partition, such as 0/0=3:17,0/1=3:9")
        }
        (false, None) => {
            Err("the cursor for a topic must be a single position, such as 3:17; a list of partitions \
             is only for filters")
        }
        (true, None) | (false, Some(_)) => Ok(()),
    }
}

/// Splits `NAME:VALUE` at the first colon.
pub(super) fn header(text: &str) -> Result<(String, String)> {
    let (name, value) = text.split_once(':').context("expected NAME:VALUE, such as trace:4bf92f")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub(super) fn server(text: &str) -> Result<String> {
    let parts = text.rsplit_once(':').filter(|(host, _)| !host.is_empty() && !host.contains("://"));
    match parts.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(port)) if port > 0 => Ok(text.to_owned()),
        _ => Err(anyhow!("expected HOST:PORT, such as 127.0.0.1:7400")),
    }
}

pub(super) fn address(text: &str) -> Result<SocketAddr> {
    text.parse().map_err(|_| {
        anyhow!("expected IP:PORT, such as 127.0.0.1:7400; host names and URLs are not accepted here")
    })
}

/// A number of seconds, or one with a unit: `0.5`, `200ms`, `30s`, `5m`, `2h`, `1d`.
pub(super) fn span(text: &str) -> Result<Duration> {
    let digits = text.find(|c: char| c != '.' && !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit_seconds = match unit {
        "ms" => Some(1e-3),
        "" | "s" => Some(1.0),
        "m" => Some(60.0),
        "h" => Some(3_600.0),
        "d" => Some(86_400.0),
        _ => None,
    };
    let seconds = number.parse::<f64>().ok().zip(unit_seconds).map(|(number, unit)| number * unit);
    let span = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    span.filter(|span| (Duration::from_millis(1)..=SPAN_MAX).contains(span))
        .context("expected a duration from 1ms to 49d, such as 200ms, 30s, 5m or 2h")
}

/// A time in the form of RFC 3339, or a [`span`], which means that long ago.
pub(super) fn time(text: &str) -> Result<SystemTime> {
    #[expect(clippy::disallowed_methods, reason = "messages have times of the wall clock")]
    let ago = span(text).map(|span| SystemTime::now() - span);
    ago.or_else(|_| OffsetDateTime::parse(text, &Rfc3339).map(SystemTime::from)).map_err(|_| {
        anyhow!("expected a time such as 2026-12-24T18:00:00Z, or how long ago (up to 49d), such as 10m")
    })
}

/// Parses a number of messages per second.
pub(super) fn rate(text: &str) -> Result<f64> {
    let rate = text.parse().ok().filter(|&rate: &f64| rate > 0.0 && rate <= RATE_MAX);
    rate.with_context(|| format!("expected a number of messages per second, above 0 and up to {RATE_MAX}"))
}

/// A connector that trusts the certificates in a file.
pub(super) fn tls_roots(path: &str) -> std::io::Result<TlsConnector<TcpConnector>> {
    TlsConnector::new(TcpConnector, multibeam_node::text::read(path.as_ref())?.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_has_host_and_port() {
        for (text, good) in [("a:1", true), ("[::1]:7400", true), ("a", false), (":1", false), ("a:0", false)]
        {
            assert_eq!(server(text).is_ok(), good, "{text}");
        }
    }

    #[test]
    fn time_without_unit_is_in_seconds() {
        for (text, millis) in [
            ("0.5", 500),
            ("3", 3_000),
            ("200ms", 200),
            ("30s", 30_000),
            ("1.5m", 90_000),
            ("2h", 7_200_000),
            ("49d", 4_233_600_000),
        ] {
            assert_eq!(span(text).unwrap(), Duration::from_millis(millis), "{text}");
        }
        for bad in ["", "0", "-1", "nan", "inf", "1e3", "s", "3 s", "3w", "50d", "0.1ms", "1.2.3"] {
            assert!(span(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn time_is_rfc_3339_or_a_span_before_now() {
        let expected = SystemTime::UNIX_EPOCH + Duration::from_millis(1_798_135_200_250);
        assert_eq!(time("2026-12-24T18:00:00.25Z").unwrap(), expected);
        assert_eq!(time("2026-12-24T19:00:00.250+01:00").unwrap(), expected);
        assert!(time("2h").unwrap() < time("1h").unwrap());
        for bad in ["", "yesterday", "2026-12-24", "2026-12-24T18:00:00", "50d"] {
            assert!(time(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rate_is_positive_and_bounded() {
        for (text, good) in
            [("0.5", true), ("10000", true), ("0", false), ("-1", false), ("nan", false), ("inf", false)]
        {
            assert_eq!(rate(text).is_ok(), good, "{text}");
        }
    }
}
