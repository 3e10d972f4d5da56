//! The users of a channel, as a subscription to their last values finds them. `crates/broker/src/presence.rs`
//! publishes those values, of which a user has one for each shard with a connection of it.

use super::replies::Replies;
use multibeam_broker::clients::ClientView;
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::presence::user_in_presence;
use multibeam_wire::centrifuge::{ClientInfo, Event, PresenceChange};
use serde_json::Value;
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// The users that one list holds. With the longest names and `info`, their reply stays below 1 MiB.
pub(super) const USERS_MAX: usize = 1000;

/// The memory of a user in a list apart from its texts, and that of each of its values.
const USER_BYTES: usize = 256;
const VALUE_BYTES: usize = 128;

/// The users of a channel, by their numbers.
#[derive(Debug, Default)]
pub(super) struct Roster {
    users: BTreeMap<u64, User>,
    bytes: usize,
    /// A user was left out because of [`USERS_MAX`].
    pub(super) is_partial: bool,
}

#[derive(Debug)]
struct User {
    info: ClientInfo,
    /// The last segments of the names of its values.
    values: Vec<SmolStr>,
}

/// What a value has changed in a list.
pub(super) enum Change {
    Joined(ClientInfo),
    Left(ClientInfo),
}

/// Reports to a client which users join and leave a channel.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) channel: SmolStr,
    pub(super) request: Option<RequestNumber>,
    roster: Roster,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// It reads the users who were there before, and reports none of them.
    Loading,
    Following,
    /// It has missed changes, so it reads all values again, and reports the difference.
    Reloading,
}

impl User {
    fn bytes(&self) -> usize {
        let ClientInfo { user, client, conn_info, .. } = &self.info;
        USER_BYTES + user.len() + client.len() + conn_info.len() + VALUE_BYTES * self.values.len()
    }
}

impl Roster {
    /// Applies the value with this name. An empty body deletes it.
    pub(super) fn apply(&mut self, name: &str, body: &[u8]) -> Option<Change> {
        let number = user_in_presence(name)?;
        let (_, value) = name.rsplit_once('.')?;
        let listed = self.users.remove(&number);
        self.bytes -= listed.as_ref().map_or(0, User::bytes);
        let is_new = listed.is_none();
        if is_new && self.users.len() >= USERS_MAX {
            self.is_partial |= !body.is_empty();
            return None;
        }
        let mut user = listed.or_else(|| Some(User { info: info_in(body)?, values: Vec::new() }))?;
        user.values.retain(|other| other != value);
        if !body.is_empty() {
            user.values.push(value.into());
        }
        if user.values.is_empty() {
            return Some(Change::Left(user.info));
        }
        let change = is_new.then(|| Change::Joined(user.info.clone()));
        self.bytes += user.bytes();
        self.users.insert(number, user);
        change
    }

    pub(super) fn into_infos(self) -> impl Iterator<Item = ClientInfo> {
        self.users.into_values().map(|user| user.info)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Watch {
    pub(super) fn new(channel: SmolStr) -> Self {
        Self { channel, request: None, roster: Roster::default(), stage: Stage::Loading }
    }

    pub(super) fn handle_value(&mut self, name: &str, body: &[u8], replies: &mut Replies) {
        if let Some(change) = self.roster.apply(name, body)
            && self.stage != Stage::Loading
        {
            self.report(change, replies);
        }
    }

    /// Prepares for a new subscription after a gap. The users stay, until that has shown who is left.
    pub(super) fn begin_reload(&mut self) {
        self.roster.users.values_mut().for_each(|user| user.values.clear());
        self.roster.bytes = self.roster.users.values().map(User::bytes).sum();
        if self.stage == Stage::Following {
            self.stage = Stage::Reloading;
        }
    }

    pub(super) fn is_loading(&self) -> bool {
        self.stage != Stage::Following
    }

    /// All values have been read, so the users without one have left.
    pub(super) fn end_loading(&mut self, replies: &mut Replies) {
        let gone: Vec<_> = self.roster.users.extract_if(.., |_, user| user.values.is_empty()).collect();
        for (_, user) in gone {
            self.roster.bytes -= user.bytes();
            if self.stage == Stage::Reloading {
                self.report(Change::Left(user.info), replies);
            }
        }
        self.stage = Stage::Following;
    }

    fn report(&self, change: Change, replies: &mut Replies) {
        let event = match change {
            Change::Joined(info) => Event::Join(PresenceChange { info: Some(info) }),
            Change::Left(info) => Event::Leave(PresenceChange { info: Some(info) }),
        };
        replies.push(&self.channel, event);
    }

    pub(super) fn bytes(&self) -> usize {
        self.channel.len() + self.roster.bytes
    }
}

/// The user that a value describes. `None` for a deletion.
fn info_in(body: &[u8]) -> Option<ClientInfo> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let subject = value["sub"].as_str();
    let info = Some(&value["info"]).filter(|info| !info.is_null());
    Some(ClientInfo {
        user: subject.unwrap_or_default().to_owned(),
        client: subject.or(value["client"].as_str())?.to_owned(),
        conn_info: info.map(|info| info.to_string().into_bytes()).unwrap_or_default(),
        chan_info: Vec::new(),
    })
}

/// What [`info_in`] finds in the value of this client.
pub(super) fn own_info(client: ClientView<'_>) -> ClientInfo {
    let info = client.authorization().and_then(|token| token.info.as_deref());
    ClientInfo {
        user: client.subject().unwrap_or_default().to_owned(),
        client: client.subject().map_or_else(|| client.public_id().to_string(), str::to_owned),
        conn_info: info.unwrap_or_default().into(),
        chan_info: Vec::new(),
    }
}

/// The number of users in a summary. `None` for a deletion.
pub(super) fn count_in(summary: &[u8]) -> Option<u32> {
    let value: Value = serde_json::from_slice(summary).ok()?;
    value["count"].as_u64()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::centrifuge::{Message, Push, Reply, Response};

    fn set(watch: &mut Watch, user: u64, shard: u8, is_present: bool, replies: &mut Replies) {
        let body = if is_present { format!(r#"{{"sub":"u{user}","info":null}}"#) } else { String::new() };
        watch.handle_value(&format!("$presence.room.{user:016x}-1-1-{shard}-0"), body.as_bytes(), replies);
    }

    fn events(replies: &mut Replies) -> Vec<String> {
        let text = |record: Vec<u8>| match Reply::decode_length_delimited(&record[..]).unwrap().response {
            Some(Response::Push(Push { event: Some(Event::Join(it)), .. })) => {
                format!("+{}", it.info.unwrap().user)
            }
            Some(Response::Push(Push { event: Some(Event::Leave(it)), .. })) => {
                format!("-{}", it.info.unwrap().user)
            }
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| replies.pop()).map(text).collect()
    }

    #[test]
    fn user_leaves_with_its_last_value() {
        let mut watch = Watch::new("room".into());
        let mut replies = Replies::default();
        watch.end_loading(&mut replies);
        for (shard, is_present) in [(0, true), (1, true), (0, false)] {
            set(&mut watch, 1, shard, is_present, &mut replies);
        }
        assert_eq!(events(&mut replies), ["+u1"]);
        set(&mut watch, 1, 1, false, &mut replies);
        assert_eq!(events(&mut replies), ["-u1"]);
        assert_eq!(watch.roster.bytes(), 0);
    }

    #[test]
    fn reload_after_a_gap_reports_only_the_difference() {
        let mut watch = Watch::new("room".into());
        let mut replies = Replies::default();
        for users in [[1, 2], [2, 3]] {
            watch.begin_reload();
            users.into_iter().for_each(|user| set(&mut watch, user, 0, true, &mut replies));
            watch.end_loading(&mut replies);
        }
        assert_eq!(events(&mut replies), ["+u3", "-u1"]);
    }

    #[test]
    fn list_is_bounded() {
        let mut watch = Watch::new("room".into());
        (1..=USERS_MAX as u64 + 1).for_each(|user| set(&mut watch, user, 0, true, &mut Replies::default()));
        assert!(watch.roster.is_partial);
        assert_eq!(watch.roster.into_infos().count(), USERS_MAX);
    }
}
