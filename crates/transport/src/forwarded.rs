//! Address of a client behind HTTP proxies, from the headers `X-Forwarded-For` and `Forwarded` (RFC 7239).
//!
//! Each proxy appends the address from which it got the request. A client can send these headers too, so they
//! are read from the right, and only as far as trusted proxies have written them.

use crate::Network;
use std::net::{IpAddr, SocketAddr};

/// The address of the client, from the names and values of the headers of a request. The result only counts
/// if the request comes from one of the `trusted` networks.
///
/// It is `None` if the headers name no client, or name different ones: a proxy that sets one of them passes
/// the other on as the client has sent it.
pub fn forwarded_for<'a>(
    headers: impl Iterator<Item = (&'a str, &'a [u8])>,
    trusted: &[Network],
) -> Option<IpAddr> {
    if trusted.is_empty() {
        return None;
    }
    let mut plain = Vec::new();
    let mut standard = Vec::new();
    for (name, value) in headers {
        if name.eq_ignore_ascii_case("x-forwarded-for") {
            plain.push(value);
        } else if name.eq_ignore_ascii_case("forwarded") {
            standard.push(value);
        }
    }
    let of_plain = client(plain.iter().rev().flat_map(|list| items(list, b',')).map(address), trusted);
    let of_standard =
        client(standard.iter().rev().flat_map(|list| items(list, b',')).map(address_of_element), trusted);
    if plain.is_empty() || standard.is_empty() || of_plain == of_standard {
        of_plain.or(of_standard)
    } else {
        None
    }
}

/// The first hop that is not trusted. If there is none, or its address is unknown, it is the last trusted
/// one.
fn client(hops: impl Iterator<Item = Option<IpAddr>>, trusted: &[Network]) -> Option<IpAddr> {
    let mut client = None;
    for hop in hops.map_while(|hop| hop) {
        client = Some(hop);
        if !trusted.iter().any(|network| network.contains(hop)) {
            break;
        }
    }
    client
}

/// The items of a list from right to left. A separator in quotes does not count.
fn items(list: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let is_separator = move |byte: &u8| {
        is_quoted ^= *byte == b'"';
        *byte == separator && !is_quoted
    };
    list.rsplit(is_separator).map(<[u8]>::trim_ascii)
}

/// The address in an element such as `for=192.0.2.7;proto=https`. Other parameters may repeat text of the
/// client, so an element is ignored if it could be read in two ways.
fn address_of_element(element: &[u8]) -> Option<IpAddr> {
    let mut values = items(element, b';').filter_map(|pair| {
        let (name, value) = pair.split_at_checked(4)?;
        name.eq_ignore_ascii_case(b"for=").then_some(value)
    });
    let value = values.next().filter(|_| values.next().is_none() && !element.contains(&b'\\'))?;
    address(value)
}

/// An address, which may have quotes, brackets and a port.
fn address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?.trim_matches('"');
    let with_port = text.parse::<SocketAddr>().ok().map(|socket| socket.ip());
    with_port.or_else(|| text.trim_matches(['[', ']']).parse().ok()).map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_the_rightmost_hop_that_is_not_trusted() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        for (headers, expected) in [
            ("Host: a", ""),
            ("X-Forwarded-For: 192.0.2.7", "192.0.2.7"),
            ("x-forwarded-for: 1.1.1.1, 192.0.2.7:4711, 10.0.0.2", "192.0.2.7"),
            (
                "X-Forwarded-For: 1.1.1.1\nX-Forwarded-For: 2001:db8::7\nX-Forwarded-For: 10.0.0.2",
                "2001:db8::7",
            ),
            ("X-Forwarded-For: \"1.1.1.1, ::ffff:192.0.2.7", "192.0.2.7"),
            ("X-Forwarded-For: 10.0.0.3, 10.0.0.2", "10.0.0.3"),
            ("X-Forwarded-For: 1.1.1.1, unknown, 10.0.0.2", "10.0.0.2"),
            ("X-Forwarded-For: 1.1.1.1, unknown", ""),
            ("Forwarded: for=1.1.1.1, proto=https;For=\"[2001:db8::7]:4711\"", "2001:db8::7"),
            ("Forwarded: for=\"unclosed, for=\"[2001:db8::7]\"", "2001:db8::7"),
            ("Forwarded: for=192.0.2.7;host=\"a,for=1.1.1.1;b\"", "192.0.2.7"),
            ("Forwarded: for=192.0.2.7;host=a;for=1.1.1.1", ""),
            ("Forwarded: for=192.0.2.7;host=\"a,for=1.1.1.1;b=\\\"\"", ""),
            ("Forwarded: for=192.0.2.7\nX-Forwarded-For: 192.0.2.7", "192.0.2.7"),
            ("Forwarded: for=1.1.1.1\nX-Forwarded-For: 192.0.2.7", ""),
            ("Forwarded: for=_hidden\nX-Forwarded-For: 1.1.1.1", ""),
        ] {
            let pairs = headers.lines().filter_map(|line| line.split_once(": "));
            let found = forwarded_for(pairs.map(|(name, value)| (name, value.as_bytes())), &trusted);
            assert_eq!(found, expected.parse().ok(), "{headers}");
        }
    }
}
