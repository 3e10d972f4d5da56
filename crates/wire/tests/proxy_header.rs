//! PROXY headers of load balancers, version 2.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use multibeam_wire::{Malformed, PROXY_HEADER_BYTES_MAX, Step, proxy_header};
use proptest::collection::vec;
use proptest::prelude::*;

const SIGNATURE: &[u8] = b"\x0D\x0A\x0D\x0A\x00\x0D\x0A\x51\x55\x49\x54\x0A";

fn header(version_command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
    let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
    [SIGNATURE, &[version_command, family], &length, rest].concat()
}

fn rejected(input: &[u8]) -> bool {
    proxy_header(input) == Err(Malformed::ProxyHeader)
}

/// A client at 192.0.2.7, port 51234, that connected to port 7400 of the load balancer at 10.0.0.1.
#[test]
fn header_of_a_client_contains_its_address() {
    let bytes =
        [SIGNATURE, b"\x21\x11\x00\x0C", &[192, 0, 2, 7, 10, 0, 0, 1, 0xc8, 0x22, 0x1c, 0xe8]].concat();
    let stream = [&bytes, &b"MB\x01"[..]].concat();
    assert_eq!(proxy_header(&stream), Ok(Step::Frame(Some(IpAddr::from([192, 0, 2, 7])), 28)));
}

#[test]
fn header_without_a_client_has_no_address() {
    // Health checks of the load balancer, with any family.
    for family in [0x00, 0x11, 0xff] {
        assert_eq!(proxy_header(&header(0x20, family, b"")), Ok(Step::Frame(None, 16)));
    }
    // A client whose address the load balancer does not know, and one at a Unix socket.
    assert_eq!(proxy_header(&header(0x21, 0x00, b"xyz")), Ok(Step::Frame(None, 19)));
    assert_eq!(proxy_header(&header(0x21, 0x31, &[b'/'; 216])), Ok(Step::Frame(None, 232)));
}

#[test]
fn malformed_headers_are_rejected_at_the_first_wrong_byte() {
    assert!(rejected(b"M"));
    assert!(rejected(b"PROXY TCP4 192.0.2.7 10.0.0.1 51234 7400\r\n"), "version 1");
    assert!(rejected(b"\r\n\r\n\0\r\nQUIT\r"));
    for (version_command, family) in [(0x11, 0x11), (0x22, 0x11), (0x21, 0x41), (0x21, 0x13)] {
        assert!(
            rejected(&[SIGNATURE, &[version_command, family]].concat()),
            "{version_command:x} {family:x}"
        );
    }
    for (family, length) in [(0x11, 11), (0x21, 35), (0x31, 215)] {
        assert!(rejected(&header(0x21, family, &vec![0; length])[..16]), "{length} bytes of {family:x}");
    }
    let length = PROXY_HEADER_BYTES_MAX - 16;
    let longest = header(0x21, 0x11, &vec![0; length]);
    assert_eq!(proxy_header(&longest), Ok(Step::Frame(Some(IpAddr::from([0; 4])), longest.len())));
    assert!(rejected(&header(0x21, 0x11, &vec![0; length + 1])[..16]));
}

fn any_address() -> impl Strategy<Value = IpAddr> {
    prop_oneof![
        any::<[u8; 4]>().prop_map(|address| Ipv4Addr::from(address).into()),
        any::<[u8; 16]>().prop_map(|address| Ipv6Addr::from(address).into()),
    ]
}

proptest! {
    #[test]
    fn header_is_decoded_however_it_is_cut(
        address in any_address(),
        ports in any::<[u8; 4]>(),
        others in vec(any::<u8>(), 0..300),
        following in vec(any::<u8>(), 0..20),
    ) {
        let (family, source) = match address {
            IpAddr::V4(address) => (0x11, address.octets().to_vec()),
            IpAddr::V6(address) => (0x21, address.octets().to_vec()),
        };
        let destination = vec![7; source.len()];
        let bytes = header(0x21, family, &[source, destination, ports.to_vec(), others].concat());
        for cut in 0..bytes.len() {
            let needed = if cut < 16 { 16 } else { bytes.len() };
            prop_assert_eq!(proxy_header(&bytes[..cut]), Ok(Step::Partial(needed)));
        }
        let stream = [&bytes[..], &following].concat();
        prop_assert_eq!(proxy_header(&stream), Ok(Step::Frame(Some(address), bytes.len())));
    }

    /// Mostly valid first bytes: with random ones, hardly any input would reach the length and the addresses.
    #[test]
    fn malformed_headers_never_panic(
        version_command in prop_oneof![8 => 0x20..=0x21_u8, 1 => any::<u8>()],
        family in prop_oneof![
            8 => (0..=3_u8, 0..=2_u8).prop_map(|(kind, transport)| kind << 4 | transport),
            1 => any::<u8>(),
        ],
        length in prop_oneof![8 => 0..300_u16, 1 => any::<u16>()],
        rest in vec(any::<u8>(), 0..300),
    ) {
        let input = [SIGNATURE, &[version_command, family], &length.to_be_bytes(), &rest].concat();
        match proxy_header(&input) {
            Ok(Step::Frame(_, end)) => {
                prop_assert_eq!(end, 16 + usize::from(length));
                prop_assert!(end <= input.len());
            }
            Ok(Step::Partial(needed)) => prop_assert!(needed > input.len()),
            Err(error) => prop_assert_eq!(error, Malformed::ProxyHeader),
        }
    }
}
