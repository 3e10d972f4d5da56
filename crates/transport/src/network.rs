//! Networks of trusted proxies and load balancers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// A network such as `10.0.0.0/8`, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    /// An IPv6 address; IPv4 addresses are mapped.
    first: u128,
    /// Bits that all addresses of the network share.
    mask: u128,
}

impl Network {
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        mapped(address) & self.mask == self.first
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = Ipv6Addr::from(self.first).to_canonical();
        let bits = if first.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS };
        write!(f, "{first}/{}", bits - self.mask.count_zeros())
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self { first: mapped(address), mask: u128::MAX }
    }
}

fn mapped(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().into(),
        IpAddr::V6(address) => address.into(),
    }
}

/// A text that is no network.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    #[error("{0:?} is not a network; expected an IP address, or a network such as 10.0.0.0/8")]
    Malformed(String),
    #[error(
        "{0:?} has host bits set; write the first address of the network, such as 10.0.0.0/8, or a single \
         address without '/'"
    )]
    NotFirst(String),
}

impl FromStr for Network {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<Self, NetworkError> {
        let malformed = || NetworkError::Malformed(text.to_owned());
        let (address, prefix) =
            text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let address: IpAddr = address.parse().map_err(|_| malformed())?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.map_or(Ok(bits), str::parse::<u32>).map_err(|_| malformed())?;
        let host_bits = bits.checked_sub(prefix).ok_or_else(malformed)?;
        let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
        let first = mapped(address);
        if first & !mask != 0 {
            return Err(NetworkError::NotFirst(text.to_owned()));
        }
        Ok(Self { first, mask })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn network_contains_its_addresses_only() {
        for (network, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("10.0.0.0/8", "::ffff:10.1.2.3", "::10.1.2.3"),
            ("192.0.2.7", "192.0.2.7", "192.0.2.6"),
            ("0.0.0.0/0", "203.0.113.1", "2001:db8::"),
            ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::"),
            ("::1", "::1", "::"),
        ] {
            let parsed: Network = network.parse().unwrap();
            assert!(parsed.contains(address(inside)), "{network}");
            assert!(!parsed.contains(address(outside)), "{network}");
        }
    }

    #[test]
    fn malformed_networks_are_rejected() {
        for text in
            ["", "10.0.0.0/33", "10.0.0.0/", "10/8", "::/129", "10.0.0.0/-1", "localhost", "10.0.0.0:80"]
        {
            assert_eq!(text.parse::<Network>(), Err(NetworkError::Malformed(text.to_owned())));
        }
        for text in ["10.0.0.1/8", "2001:db8::1/32"] {
            assert_eq!(text.parse::<Network>(), Err(NetworkError::NotFirst(text.to_owned())));
        }
    }
}
