//! Passwords and access lists: reloads, and the wait after wrong passwords.

use super::*;
use multibeam_broker::commands::command::{RuntimeCommand, ShardCommand};
use multibeam_broker::commands::login::LoginResult;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_token::Users;
use std::sync::Arc;

/// Two hashes that `mosquitto_passwd` has written for the password `secret`.
const HASH: &str = "$6$hu9SiiNZC+TTU9X9$2N1Jksc4olVJXGrWVfnvKtTJHFzVksXG3gwvuJRVNI\
    4G+lFVMWO3U9KXICiiclkGDoD2s1SJzfskVICCqvZy9w==";
const OTHER_HASH: &str = "$7$101$cIJb852mt7Jbd2ak$8VUaRsB9hmMxq3zk7Am/myixIuik2CIJ6Y1oAlQB\
    KPzFwKvgM2jOst+MEgvKPPtpuZla2MIL4zGsOdJdJDiXbw==";

/// A node with the user `owner` and possibly `ann`. The test checks the passwords in place of the runtime
/// thread.
struct Site {
    node: Node,
    users: Arc<Users>,
}

impl Site {
    fn new() -> Self {
        let mut site = Self { node: node(), users: Arc::default() };
        site.reload(Some(HASH), "topic door/#");
        site
    }

    fn reload(&mut self, hash_of_ann: Option<&str>, rules_of_ann: &str) {
        let ann = hash_of_ann.map(|hash| format!("ann:{hash}")).unwrap_or_default();
        let users =
            Users::default().with_passwords(&format!("owner:{HASH}\n{ann}")).unwrap().succeeding(&self.users);
        self.users =
            users.with_access_list(&format!("user owner\ntopic #\nuser ann\n{rules_of_ann}")).unwrap().into();
        let policy = Policy { anonymous: None, users: Arc::clone(&self.users), ..Policy::default() };
        self.node.set_access(Access { policy: policy.into(), ..Access::default() });
    }

    /// Returns the device, and what it has received with its CONNACK.
    fn connect_from(&mut self, host: u8, connect: Connect<'_>) -> (Device, Vec<String>) {
        let node = &mut self.node;
        let mut device =
            Device { peer: node.connect_from([10, 0, 0, host].into()), version: connect.version };
        let mut received = device.ask(node, &Packet::Connect(connect));
        while received.is_empty() && !device.peer.ended(&self.node) {
            self.answer_logins();
            received = device.receive(&mut self.node);
        }
        (device, received)
    }

    fn answer_logins(&mut self) {
        while let Some((_, command)) = self.node.runtime.receive() {
            self.node.runtime.drained();
            let RuntimeCommand::Login(sent) = command else { continue };
            let (id, login) = *sent;
            let version =
                self.users.passwords().unwrap().verify(&login.username.unwrap(), &login.password.unwrap());
            let result = version.map_or(LoginResult::Denied, LoginResult::InPasswordFile);
            self.node.command(ShardCommand::LoginResult(Box::new((id, result))));
        }
    }

    fn subscribed(&mut self, connect: Connect<'_>, filter: &str) -> Device {
        let (mut device, _) = self.connect_from(1, connect);
        assert_eq!(device.subscribe(&mut self.node, filter, Qos::AtLeastOnce), ["SUBACK [1]"]);
        device
    }
}

fn user(name: &str) -> Connect<'_> {
    Connect { username: Some(name), password: Some(b"secret"), ..session(name) }
}

#[test]
fn reload_applies_to_open_connections_and_their_wills() {
    for (hash, rules, keeps_access) in [
        (Some(HASH), "topic door/+", true),
        (None, "topic door/#", false),
        (Some(OTHER_HASH), "topic door/#", true),
        (Some(&HASH.replace("2N1J", "AAAA")), "topic door/#", false),
        (Some(HASH), "topic other", false),
        (Some(HASH), "topic #\ntopic deny door/#", false),
    ] {
        let mut site = Site::new();
        let mut owner = site.subscribed(user("owner"), "door/will");
        let will = Some(message("door/will", "gone", Qos::AtMostOnce));
        let mut ann = site.subscribed(Connect { will, ..user("ann") }, "door/code");
        site.reload(hash, rules);

        let node = &mut site.node;
        assert_eq!(owner.publish(node, message("door/code", "1234", Qos::AtMostOnce)), NOTHING);
        assert_eq!(ann.receive(node).len(), usize::from(keeps_access), "{hash:?} {rules}");
        ann.vanish(node);
        node.advance(Duration::from_secs(15));
        assert_eq!(owner.receive(node).len(), usize::from(keeps_access), "{hash:?} {rules}");
    }
}

#[test]
fn reload_applies_to_a_stored_session() {
    let mut site = Site::new();
    let mut ann = site.subscribed(user("ann"), "door/code");
    ann.subscribe(&mut site.node, "door/bell", Qos::AtLeastOnce);
    ann.vanish(&mut site.node);
    let (mut owner, _) = site.connect_from(1, user("owner"));
    for topic in ["door/code", "door/bell"] {
        owner.publish(&mut site.node, message(topic, "x", Qos::AtLeastOnce));
    }
    site.reload(Some(HASH), "topic door/bell");
    assert_eq!(site.connect_from(1, user("ann")).1, ["CONNACK 0x0 present", "door/bell x q1 #1"]);
}

#[test]
fn wrong_passwords_slow_down_the_guesser_and_lock_nobody_out() {
    let mut site = Site::new();
    let mut attempt = |host, name, password: &str| {
        let began = site.node.now;
        let connect = Connect { password: Some(password.as_bytes()), is_clean: true, ..user(name) };
        let (_, received) = site.connect_from(host, connect);
        format!("{} after {} s", received[0], site.node.now.since(began).as_secs())
    };
    let guesses: Vec<_> = (0..10).map(|_| attempt(1, "ann", "guess")).collect();
    assert_eq!([&guesses[0], &guesses[9]], ["CONNACK 0x4 after 0 s", "CONNACK 0x4 after 2 s"]);
    assert_eq!(attempt(2, "ann", "secret"), "CONNACK 0x0 after 0 s");
    assert_eq!(attempt(1, "owner", "secret"), "CONNACK 0x0 after 0 s");
    assert_eq!(attempt(1, "ann", "secret"), "CONNACK 0x0 after 2 s");
    assert_eq!(attempt(1, "ann", "secret"), "CONNACK 0x0 after 0 s");
}

/// Tries so many passwords for one user at once, each on a connection of its own.
fn guess(site: &mut Site, count: u32) {
    for password in (0..count).map(u32::to_be_bytes) {
        let connect = Connect { password: Some(&password), is_clean: true, ..user("ann") };
        let version = connect.version;
        let mut bytes = Vec::new();
        Packet::Connect(connect).encode(version, &mut bytes);
        site.node.connect_from([10, 0, 0, 1].into()).send_raw(&mut site.node, &bytes);
    }
}

#[test]
fn many_connections_guess_no_faster_than_one() {
    let mut site = Site::new();
    guess(&mut site, 40);
    let end = site.node.now + Duration::from_secs(3);
    while site.node.now < end {
        site.answer_logins();
        site.node.advance(Duration::from_millis(10));
    }
    // Three are free, and the next ones come after 0.25, 0.75 and 1.75 s.
    assert_eq!(site.node.stat(Stat::Logins), 6);
}

#[test]
fn crowd_of_guessers_is_delayed_over_several_turns() {
    let share = shard_config().connection_work_max;
    let caps = Caps { descriptors: 4096, ..Caps::default() };
    let node = Node::new(shard_config(), LoopLimits::default(), caps);
    let mut site = Site { node, users: Arc::default() };
    site.reload(Some(HASH), "topic door/#");
    guess(&mut site, 3000);
    assert!(site.node.stat(Stat::TurnWorkMax) < share);

    // After the third wrong password, all other logins have to wait, which takes about three shares of work.
    site.answer_logins();
    assert_eq!(site.node.stat(Stat::Logins), 3);
    let work = site.node.stat(Stat::TurnWorkMax);
    assert!((share..2 * share).contains(&work), "{work} units of work in one turn");
}
