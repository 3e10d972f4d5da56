//! The tables `[[listener]]` of the configuration file: further addresses for clients.

use super::file::address;
use super::layers::Source;
use super::{ConfigError, NodeConfig};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Each listener takes a descriptor on every shard.
pub(crate) const LISTENERS_MAX: usize = 8;

/// A further address for clients. It serves the same protocols as `listen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listener {
    #[serde(deserialize_with = "address")]
    pub address: SocketAddr,
    /// Whether connections without TLS are refused. `None` for the setting `tls.required`.
    pub tls: Option<bool>,
}

/// Checks the listeners against the other settings, and sets them.
pub(super) fn apply(
    listeners: Vec<Listener>,
    source: Source<'_>,
    config: &mut NodeConfig,
) -> Result<(), ConfigError> {
    let invalid = |detail: String| Err(source.invalid("listener", detail));
    if listeners.len() > LISTENERS_MAX {
        return invalid(format!(
            "{} listeners are configured; the limit is {LISTENERS_MAX}",
            listeners.len()
        ));
    }
    for (index, Listener { address, tls }) in listeners.iter().enumerate() {
        if address.port() == 0 {
            return invalid(format!("the listener {address} needs a port other than 0"));
        } else if *address == config.listen
            || listeners[..index].iter().any(|other| other.address == *address)
        {
            return invalid(format!("the node already listens on {address}; remove this listener"));
        } else if *tls == Some(true) && config.tls.is_none() {
            return invalid(format!(
                "the listener {address} needs a certificate; set certificate and key in [tls]"
            ));
        }
    }
    config.listeners = listeners;
    Ok(())
}

impl NodeConfig {
    /// One of the addresses for clients that other machines can reach, if there is any.
    #[must_use]
    pub fn public_client_address(&self) -> Option<SocketAddr> {
        let further = self.listeners.iter().map(|listener| listener.address);
        std::iter::once(self.listen).chain(further).find(|address| !address.ip().is_loopback())
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::parse;

    #[test]
    fn errors_name_the_listener() {
        for (table, part) in [
            ("address = '0.0.0.0:8883'\ntls = true", "needs a certificate"),
            ("address = '127.0.0.1:7400'", "already listens"),
            ("address = '0.0.0.0:0'", "other than 0"),
        ] {
            let error = parse(&format!("[[listener]]\n{table}")).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
