//! Networks of trusted proxies and load balancers.

use ipnet::{IpNet, Ipv6Net};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// A network such as `10.0.0.0/8`, or a single address. An IPv4 address is the same as its mapped IPv6 form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network(Ipv6Net);

impl Network {
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&mapped(address))
    }

    fn new(network: IpNet) -> Self {
        let host_bits = network.max_prefix_len() - network.prefix_len();
        Self(Ipv6Net::new_assert(mapped(network.addr()), 128 - host_bits))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.0.addr().to_canonical();
        write!(f, "{first}/{}", self.0.prefix_len() - if first.is_ipv4() { 96 } else { 0 })
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self::new(address.into())
    }
}

fn mapped(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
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
        let network = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse());
        let network = network.map_err(|_| NetworkError::Malformed(text.to_owned()))?;
        if network != network.trunc() {
            return Err(NetworkError::NotFirst(text.to_owned()));
        }
        Ok(Self::new(network))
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
