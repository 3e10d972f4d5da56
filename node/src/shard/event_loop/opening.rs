//! Start of a connection: the header of a load balancer, and the choice of the transport by the first bytes.

use super::Loop;
use super::connections::Flags;
use crate::shard::kernel::Kernel;
use multibeam_broker::clients::Denial;
use multibeam_model::Time;
use multibeam_shard::Received;
use multibeam_transport::{Kind, Transport, sniff};
use multibeam_wire::{CloseCode, Rejection, Step, proxy_header};
use std::net::IpAddr;
use std::ops::ControlFlow;

impl<K: Kernel> Loop<K> {
    /// Inspects the first `end` bytes of the scratch buffer. Returns `Continue` with the length of the header
    /// once the transport is chosen. Until then it returns `Break` with the number of bytes that it has used.
    pub(super) fn choose_transport(
        &mut self,
        slot: u32,
        end: usize,
        now: Time,
    ) -> ControlFlow<Received, usize> {
        // A trusted proxy may begin with a PROXY header, which is not part of the client's bytes.
        let mut header = 0;
        let flags = self.connections.flags(slot);
        if flags.contains(Flags::PROXY_HEADER) {
            let first = &self.scratch[..end];
            let step = match sniff(first) {
                None => Ok(Step::Partial(end + 1)),
                // An HTTP proxy names the client in its request instead.
                Some(Kind::Http | Kind::Tls) => Ok(Step::Frame(None, 0)),
                Some(Kind::Frames) => proxy_header(first),
            };
            match step {
                Ok(Step::Partial(needed)) => return ControlFlow::Break(Received { used: 0, needed }),
                Ok(Step::Frame(client, length)) => {
                    header = length;
                    self.handle_proxy_header(slot, client);
                    if flags.contains(Flags::HANDSHAKING) {
                        // The remaining bytes wait in the round-robin queue of the client's address.
                        return ControlFlow::Break(Received { used: header, needed: 1 });
                    }
                }
                Err(error) => self.refuse(slot, Rejection::from(error).close_code(), now),
            }
        }
        if !flags.contains(Flags::PROXY_HEADER)
            && [&b"\r\n\r\n\0"[..], b"PROXY "].iter().any(|it| self.scratch[..end].starts_with(it))
        {
            self.refuse(slot, CloseCode::BadProxyHeader, now);
        }
        let local = || self.kernel.local_address(self.connections.sock(slot)?);
        let requires_tls = self.transports.requires_tls.at(local);
        let required = self.limits.required_auth_methods.at(local);
        self.shard.set_required_auth_methods(self.connections.id(slot), required);
        match sniff(&self.scratch[header..end]) {
            // The header was invalid, so the connection only gets its refusal.
            _ if self.shard.closing(self.connections.id(slot)).is_some() => {}
            // The bytes so far do not tell the protocol.
            None => return ControlFlow::Break(Received { used: header, needed: end - header + 1 }),
            Some(Kind::Frames) => {
                // The protocol is chosen first, so that a refusal is in a form that the client understands.
                if self.shard.recognise_protocol(self.connections.id(slot), &self.scratch[header..end]) {
                    let transport = Transport::new(Kind::Frames, &self.transports);
                    self.connections.set_transport(slot, transport.requiring_tls(requires_tls));
                }
                if requires_tls {
                    self.refuse(slot, CloseCode::TlsRequired, now);
                }
            }
            Some(kind) => self
                .connections
                .set_transport(slot, Transport::new(kind, &self.transports).requiring_tls(requires_tls)),
        }
        if let Some(connection) = self.connections.at_mut(slot) {
            connection.flags.remove(Flags::OPENING);
        }
        ControlFlow::Continue(header)
    }

    /// Suppresses BYE for a client that has timed out before its protocol is known, and returns whether this
    /// is one. It may be an MQTT device on a slow line. Such a client is treated like one whose HTTP request
    /// is incomplete, which gets no answer.
    #[cold]
    pub(super) fn mute_if_silent(&mut self, slot: u32) -> bool {
        let is_silent = self.shard.closing(self.connections.id(slot)) == Some(CloseCode::HelloTimeout);
        if is_silent {
            self.connections.set_transport(slot, Transport::new(Kind::Http, &self.transports));
        }
        is_silent
    }

    /// A trusted proxy has sent its PROXY header, maybe with the address of the client, or has begun without
    /// one.
    fn handle_proxy_header(&mut self, slot: u32, client: Option<IpAddr>) {
        let trusted = &self.limits.trusted_proxies;
        if let Some(connection) = self.connections.at_mut(slot) {
            connection.flags.remove(Flags::PROXY_HEADER);
            // A load balancer passes on what its client has sent, so the request only counts if that client
            // is a proxy too.
            if client.is_none_or(|client| trusted.iter().any(|network| network.contains(client))) {
                connection.flags.insert(Flags::FORWARDED);
            }
        }
        if let Some(client) = client {
            self.shard.set_address(self.connections.id(slot), client.into());
        }
    }

    /// Logs a refusal, and makes the session close with this code.
    pub(super) fn refuse(&mut self, slot: u32, code: CloseCode, now: Time) {
        self.log_refusal(slot, code as u16, code.label(), code.sentence(), now);
        self.shard.close(self.connections.id(slot), code);
    }

    /// Lets TCP wait for the new clients as long as they may be silent, and turns on its keep-alive for those
    /// that send no heartbeats.
    pub(super) fn enable_keep_alives(&mut self) {
        while let Some((id, silence_max)) = self.shard.poll_keep_alive_request() {
            if let Some(sock) = self.connections.sock(id.slot)
                && self.connections.id(id.slot) == id
            {
                if silence_max.is_zero() {
                    self.kernel.enable_keep_alive(sock);
                } else {
                    self.kernel.extend_ack_timeout(sock, silence_max);
                }
            }
        }
    }

    /// Logs the refusals that the shard has decided by itself.
    pub(super) fn log_denials(&mut self, now: Time) {
        while let Some(Denial { connection, code, detail }) = self.shard.poll_denial() {
            let (number, reason) = code;
            self.log_refusal(connection.slot, number, reason, &detail, now);
        }
    }

    /// Logs a refusal as a warning. Any client can cause one, so beyond a limit they only go to the debug
    /// log.
    pub(super) fn log_refusal(&mut self, slot: u32, code: u16, reason: &str, detail: &str, now: Time) {
        if let Some(omitted) = self.refusals.count(now) {
            let shard = self.shard.id().0;
            let client = self.client_address(slot);
            tracing::warn!(shard, %client, code, reason, detail, omitted, "client refused");
        } else {
            let id = self.connections.id(slot);
            tracing::debug!(
                shard = self.shard.id().0,
                client = ?id,
                code,
                reason,
                detail,
                "refusing a client"
            );
        }
    }
}
