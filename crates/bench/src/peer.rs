//! [`Peer`]: another broker beside which a node is measured, with the clients' side of its protocol.
//!
//! Except for nchan, none of them stores, numbers or acknowledges a message. Their clients send neither
//! acknowledgements nor heartbeats.

mod nats;
mod uwebsockets;
mod valkey;

use anyhow::{Result, bail};
use multibeam::load::Dialect;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Peer {
    /// The broker in `crates/bench/peer`.
    UWebSockets,
    /// Core NATS, without JetStream.
    Nats,
    /// The commands SUBSCRIBE and PUBLISH of Valkey or Redis.
    Valkey,
    /// The load generator does not speak to it.
    Mosquitto,
    /// nginx with the module nchan, for the [path of a web application](crate::web).
    Nchan,
}

/// The program of a peer.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) peer: Peer,
    pub(crate) path: PathBuf,
}

impl Program {
    /// Recognises a peer by the name of its file.
    pub(crate) fn parse(path: &str) -> Result<Self> {
        let peer = match Path::new(path).file_name().and_then(|name| name.to_str()) {
            Some("uwebsockets") => Peer::UWebSockets,
            Some("nats-server") => Peer::Nats,
            Some("valkey-server" | "redis-server") => Peer::Valkey,
            Some("mosquitto") => Peer::Mosquitto,
            Some("nginx") => Peer::Nchan,
            Some(_) | None => {
                bail!("the file must be named uwebsockets, nats-server, valkey-server or redis-server");
            }
        };
        Ok(Self { peer, path: path.into() })
    }
}

impl Peer {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::UWebSockets => "uWebSockets",
            Self::Nats => "NATS",
            Self::Valkey => "Valkey",
            Self::Mosquitto => "mosquitto",
            Self::Nchan => "nchan",
        }
    }

    pub(crate) fn dialect(self) -> Result<Dialect> {
        match self {
            Self::UWebSockets | Self::Nchan => Ok(uwebsockets::DIALECT),
            Self::Nats => Ok(nats::DIALECT),
            Self::Valkey => Ok(valkey::DIALECT),
            Self::Mosquitto => bail!("only `table` compares with mosquitto"),
        }
    }

    /// The arguments with which it listens on this port of 127.0.0.1.
    pub(crate) fn arguments(self, port: &str) -> Vec<&str> {
        match self {
            Self::UWebSockets => vec![port],
            Self::Nchan | Self::Mosquitto => unreachable!("it takes its ports from a file"),
            Self::Nats => vec!["--addr", "127.0.0.1", "--port", port],
            // It lowers the number of clients to the limit of open files. Its protected mode would refuse the
            // other loopback addresses that clients connect from.
            Self::Valkey => {
                vec![
                    "--bind",
                    "127.0.0.1",
                    "--port",
                    port,
                    "--save",
                    "",
                    "--maxclients",
                    "1000000",
                    "--protected-mode",
                    "no",
                    "--enable-debug-command",
                    "local",
                    "--client-output-buffer-limit",
                    "pubsub 0 0 0",
                ]
            }
        }
    }
}

/// The index after the first occurrence of `end`.
fn after(bytes: &[u8], end: &[u8]) -> Option<usize> {
    Some(bytes.windows(end.len()).position(|window| window == end)? + end.len())
}

/// The decimal number at the end of a line that ends with CR LF.
fn last_number(line: &[u8]) -> Option<usize> {
    let digits = line.strip_suffix(b"\r\n")?.rsplit(|byte| !byte.is_ascii_digit()).next()?;
    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_found_only_in_a_complete_message() {
        let heads: [(Peer, &[u8], usize); 5] = [
            (Peer::UWebSockets, &[0x82, 125], 125),
            (Peer::UWebSockets, &[0x82, 126, 1, 2], 258),
            (Peer::Nats, b"MSG user.7.msg 1 128\r\n", 128),
            (Peer::Nats, b"\r\nPING\r\nMSG a 1 5\r\n", 5),
            (Peer::Valkey, b"\r\n*3\r\n$7\r\nmessage\r\n$3\r\na.7\r\n$12\r\n", 12),
        ];
        for (peer, head, length) in heads {
            let body = peer.dialect().unwrap().body;
            let message = [head, &vec![b'\n'; length]].concat();
            assert_eq!(body(&message), Some(head.len()..message.len()));
            assert!((0..message.len()).all(|cut| body(&message[..cut]).is_none()));
        }
    }
}
