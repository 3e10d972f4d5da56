//! Input: finds the commands in the bytes of a client, and passes each to its handler.
//!
//! A command that has to wait is left in the input, and is decoded again when the client is resumed. The
//! boundaries of WebSocket messages mean nothing here.

use super::Centrifuge;
use super::codes::final_error;
use crate::driver::protocol::Received;
use multibeam_broker::clients::Phase;
use multibeam_broker::interface::Halted;
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::centrifuge::{
    COMMAND_BYTES_MAX, Command, Empty, PublishCommand, RECORD_BYTES_MAX, Request, Response, decode, error,
    record_length,
};
use multibeam_wire::{CloseCode, Publish, Step, flow};

/// The start of a publish that has all fields but the data, if its topic is valid.
const HEAD_BYTES: usize = 512;

const _: () = assert!(HEAD_BYTES < COMMAND_BYTES_MAX);

/// A publish that is too long to wait in the buffer of the event loop.
#[derive(Clone, Copy, Debug)]
pub(super) enum LargeCommand {
    /// It is collected as an upload, until that has this length.
    Collected { length: usize },
    /// It has been refused, and this many of its bytes are still to come.
    Skipped { remaining: usize },
}

/// How far one step has come in the input.
enum Consumed {
    /// It has used this many bytes. The client may be stalled or closing now.
    Bytes(usize),
    /// It needs this many bytes.
    Needs(usize),
}

impl Centrifuge<'_> {
    /// Handles the complete commands at the start of `bytes`, until the client stalls or closes.
    pub(super) fn handle_records(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        let mut used = 0;
        loop {
            let client = self.client(id);
            if !client.accepts_input() {
                return Received { used: bytes.len(), needed: 0 };
            }
            if client.stalled().is_some() {
                return Received { used, needed: 0 };
            }
            if used == bytes.len() {
                return Received { used, needed: 1 };
            }
            match self.handle_next(id, &bytes[used..], now) {
                Ok(Consumed::Bytes(count)) => used += count,
                Ok(Consumed::Needs(needed)) => return Received { used, needed },
                // The next iteration reports that the client is stalled or closing.
                Err(Halted) => {}
            }
        }
    }

    /// Handles the next command, or the next piece of a large one. `input` is not empty.
    fn handle_next(&mut self, id: ConnectionId, input: &[u8], now: Time) -> Result<Consumed, Halted> {
        self.broker.require_share(id)?;
        if let Some(rare) = &self.state[id.slot].rare {
            if let Some(large) = rare.large {
                return Ok(Consumed::Bytes(self.continue_large(id, large, input, now)));
            }
            if rare.pauses_input() {
                return Err(self.broker.pause(id));
            }
        }
        let (length, start) = match record_length(input, RECORD_BYTES_MAX) {
            Ok(Step::Frame(length, start)) => (length, start),
            Ok(Step::Partial(needed)) => return Ok(Consumed::Needs(needed)),
            Err(problem) => return Err(self.halt(id, CloseCode::FrameTooLong, problem)),
        };
        let is_large = length > COMMAND_BYTES_MAX;
        let end = start + if is_large { HEAD_BYTES } else { length };
        let Some(record) = input.get(start..end) else { return Ok(Consumed::Needs(end)) };
        self.broker.turn().work += work::FRAME;
        if is_large {
            self.begin_large(id, record, length, now)?;
            return Ok(Consumed::Bytes(start));
        }
        self.handle_record(id, record, now)?;
        Ok(Consumed::Bytes(end))
    }

    fn handle_record(&mut self, id: ConnectionId, record: &[u8], now: Time) -> Result<(), Halted> {
        let is_connected = self.client(id).phase() == Phase::Open;
        if is_connected && let Some(publish) = PublishCommand::recognize(record) {
            return self.publish(id, &publish, now);
        }
        self.broker.turn().work += work::of_parsed(record.len());
        let command: Command =
            decode(record).map_err(|problem| self.halt(id, CloseCode::BadPayload, problem))?;
        match command.request {
            Some(Request::Connect(request)) if !is_connected => self.connect(id, command.id, &request, now),
            _ if !is_connected => {
                Err(self.halt(id, CloseCode::HelloExpected, "the first command must be connect"))
            }
            // A pong only shows that the client is alive.
            None if command.id == 0 => Ok(()),
            None => {
                let message = "this node does not know the method of this command";
                self.reply_error(id, command.id, final_error(error::METHOD_NOT_FOUND, message));
                Ok(())
            }
            Some(request) => self.handle_request(id, command.id, request, now),
        }
    }

    fn handle_request(
        &mut self,
        id: ConnectionId,
        command: u32,
        request: Request,
        now: Time,
    ) -> Result<(), Halted> {
        self.broker.check_request(id, now)?;
        // Most commands search the channels.
        self.broker.turn().work += work::of_subscribers(self.state[id.slot].channels.len());
        let handled = match request {
            Request::Connect(_) => {
                return Err(self.halt(id, CloseCode::HelloTwice, "connect was sent twice"));
            }
            Request::Send(_) => {
                return Err(self.halt(
                    id,
                    CloseCode::BadPayload,
                    "send is not supported; publish to a channel",
                ));
            }
            _ if command == 0 => return Err(self.halt(id, CloseCode::BadPayload, "a command has no id")),
            Request::Publish(request) if request.kind == 0 => {
                let publish = PublishCommand { id: command, channel: &request.channel, data: &request.data };
                return self.publish(id, &publish, now);
            }
            Request::Publish(_) => {
                Err(final_error(error::NOT_AVAILABLE, "only streams of messages are supported"))
            }
            Request::Subscribe(request) => self.subscribe(id, command, &request, now),
            Request::Unsubscribe(request) => {
                self.unsubscribe(id, command, &request.channel, now);
                Ok(())
            }
            Request::History(request) => self.read_history(id, command, &request, now),
            Request::Presence(request) => self.read_presence(id, command, &request.channel, now),
            Request::PresenceStats(request) => self.count_presence(id, command, &request.channel, now),
            Request::Refresh(request) => {
                self.refresh(id, command, &request.token, now);
                Ok(())
            }
            Request::SubRefresh(request) => self.refresh_subscription(id, command, &request, now),
            Request::Ping(_) => {
                self.reply(id, command, Response::Ping(Empty {}));
                Ok(())
            }
            Request::Rpc(_) => Err(final_error(
                error::METHOD_NOT_FOUND,
                "RPC is not supported; call your back end over HTTP, or publish to a channel that it reads",
            )),
        };
        if let Err(error) = handled {
            self.reply_error(id, command, error);
        }
        Ok(())
    }

    /// Passes a publish on. Its reply follows its receipt or its refusal.
    fn publish(&mut self, id: ConnectionId, command: &PublishCommand<'_>, now: Time) -> Result<(), Halted> {
        self.broker.check_request(id, now)?;
        let number = self.state[id.slot].last_number + 1;
        let credit = flow::credit((command.channel.len() + command.data.len()) as u32);
        let publish = Publish::new(number, command.channel, command.data);
        let request = self.broker.publish(id, &publish, credit, now)?;
        let connection = self.connection(id);
        connection.last_number = number;
        connection.rare().publishes.push_back((request, command.id));
        Ok(())
    }

    /// Decides by the first bytes of a record of this length whether to collect it.
    fn begin_large(&mut self, id: ConnectionId, head: &[u8], length: usize, now: Time) -> Result<(), Halted> {
        let is_connected = self.client(id).phase() == Phase::Open;
        let Some(publish) = PublishCommand::recognize_start(head).filter(|_| is_connected) else {
            return Err(self.halt_too_long(id));
        };
        self.broker.check_request(id, now)?;
        let large = if length > self.broker.turn().config.message_bytes_max + HEAD_BYTES {
            let request = self.broker.refuse_too_large(id, publish.channel, length, now);
            self.connection(id).rare().publishes.push_back((request, publish.id));
            LargeCommand::Skipped { remaining: length }
        } else {
            LargeCommand::Collected { length }
        };
        self.connection(id).rare().large = Some(large);
        Ok(())
    }

    /// Takes the next piece of a large command, and returns how many bytes it has used.
    fn continue_large(&mut self, id: ConnectionId, large: LargeCommand, input: &[u8], now: Time) -> usize {
        let length = match large {
            LargeCommand::Collected { length } => length,
            LargeCommand::Skipped { remaining } => {
                let rest = remaining.saturating_sub(input.len());
                self.connection(id).rare().large =
                    (rest > 0).then_some(LargeCommand::Skipped { remaining: rest });
                return remaining - rest;
            }
        };
        let missing = length - self.broker.upload(id).map_or(0, |upload| upload.length);
        let piece = &input[..missing.min(input.len())];
        // The bytes are charged to the user, and the connection is closed if that has no memory for them.
        self.broker.add_to_upload(id, piece, length, now);
        if piece.len() < missing || !self.client(id).accepts_input() {
            return piece.len();
        }
        let mut upload = self.broker.take_upload(id).expect("the command is complete");
        let published = match PublishCommand::recognize(&upload.bytes) {
            Some(publish) => self.publish(id, &publish, now),
            None => Err(self.halt_too_long(id)),
        };
        if published.is_err() {
            // The last byte stays in the input, so that the event loop passes it again after a stall.
            upload.bytes.pop();
            upload.length -= 1;
            self.broker.put_upload_back(id, upload);
            return piece.len() - 1;
        }
        self.broker.finish_upload(id, &upload);
        self.connection(id).rare().large = None;
        piece.len()
    }

    fn halt_too_long(&mut self, id: ConnectionId) -> Halted {
        let detail = format!("a command other than a publish may have at most {COMMAND_BYTES_MAX} bytes");
        self.halt(id, CloseCode::FrameTooLong, detail)
    }

    fn halt(&mut self, id: ConnectionId, code: CloseCode, detail: impl ToString) -> Halted {
        self.reject(id, code, detail);
        Halted
    }
}
