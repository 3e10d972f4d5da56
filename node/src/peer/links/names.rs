//! Name cache of the links: remembers the IP addresses of each `host:port`, and looks them up in the
//! background.
//!
//! Only the first dial of a name waits for the resolver. Each later one uses the cached addresses at once and
//! starts a look-up in the background, whose answer causes another dial if the name has moved. A failed
//! look-up changes no address.

use super::{ControlPlane, DIALS_MAX};
use crate::platform::Platform;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// Names that are remembered. Those of nodes that have left are among them, since they may return while the
/// resolver is down.
const NAMES_MAX: usize = 2 * DIALS_MAX;

/// Addresses that are taken from one answer.
const ADDRESSES_MAX: usize = 4;

/// Look-ups at the same time. Each has a thread.
const LOOK_UPS_MAX: usize = 32;

/// Pause between two look-ups of a name.
const LOOK_UP_PAUSE: Duration = Duration::from_millis(250);

/// A failed look-up is repeated after this time even without a dial, so that the warning in the status ends.
const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Names {
    by_text: BTreeMap<String, Rc<Name>>,
    look_ups: Rc<Semaphore>,
}

impl Default for Names {
    fn default() -> Self {
        Self { by_text: BTreeMap::new(), look_ups: Rc::new(Semaphore::new(LOOK_UPS_MAX)) }
    }
}

impl Names {
    /// The entry for a `host:port`, which is created if necessary. An IP address needs no look-up, and is not
    /// cached.
    pub(super) fn name(&mut self, text: &str) -> Rc<Name> {
        if let Ok(address) = text.parse() {
            let name = Name::default();
            name.addresses.borrow_mut().found(&[address]);
            return Rc::new(name);
        }
        if self.by_text.len() >= NAMES_MAX && !self.by_text.contains_key(text) {
            self.evict_unused();
        }
        let new = || Rc::new(Name { needs_task: Cell::new(true), ..Name::default() });
        Rc::clone(self.by_text.entry(text.to_owned()).or_insert_with(new))
    }

    /// Removes the names that are not being dialled, and wakes their tasks so that these end.
    fn evict_unused(&mut self) {
        self.by_text.retain(|_, name| {
            // This table has one reference, and the task of the name has another.
            let is_used = Rc::strong_count(name) > 2;
            if !is_used {
                name.is_evicted.set(true);
                name.refresh();
            }
            is_used
        });
    }

    /// A peer that goes by the name `text` has connected from `ip`. Name servers may give out the former
    /// address of a node for many seconds after it has moved.
    pub(super) fn seen_at(&self, text: &str, ip: IpAddr) {
        let port = text.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        if let (Some(name), Some(port)) = (self.by_text.get(text), port) {
            name.addresses.borrow_mut().seen_at(SocketAddr::new(ip.to_canonical(), port));
            name.answered.notify_waiters();
        }
    }

    /// A warning for the status if a name can only be dialled because of this cache.
    pub(crate) fn warning(&self) -> Option<String> {
        // A third reference, beside those of this table and of the name's task, means that the name is
        // dialled.
        self.by_text.iter().filter(|(_, name)| Rc::strong_count(name) > 2).find_map(|(text, name)| {
            let error = name.error.borrow().clone()?;
            let address = *name.addresses().first()?;
            Some(format!(
                "The last DNS lookup of {text} failed ({error}), so this node still uses the address \
                 {address}. If that node is running, check the name server."
            ))
        })
    }
}

/// A `host:port` that is or was dialled.
#[derive(Debug, Default)]
pub(super) struct Name {
    addresses: RefCell<Addresses>,
    /// Why the last look-up failed.
    error: RefCell<Option<String>>,
    /// Never set for an IP address.
    needs_task: Cell<bool>,
    is_evicted: Cell<bool>,
    /// Notified to request a look-up.
    requested: Notify,
    answered: Notify,
}

impl Name {
    /// Whether the caller has to start [`look_up`]. True at most once.
    pub(super) fn start_task(&self) -> bool {
        self.needs_task.take()
    }

    /// Requests a look-up.
    pub(super) fn refresh(&self) {
        self.requested.notify_one();
    }

    /// Waits until an address is known, or a look-up has failed.
    pub(super) async fn resolved(&self) -> io::Result<()> {
        while self.addresses.borrow().order.is_empty() {
            if let Some(error) = &*self.error.borrow() {
                return Err(io::Error::other(error.clone()));
            }
            self.answered.notified().await;
        }
        Ok(())
    }

    /// In the order in which they should be tried.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.borrow().order.clone()
    }

    /// A handshake has succeeded.
    pub(super) fn worked_at(&self, address: SocketAddr) {
        self.addresses.borrow_mut().order.sort_by_key(|other| *other != address);
    }

    /// A handshake has failed: another program may have got that address.
    pub(super) fn failed_at(&self, address: SocketAddr) {
        self.addresses.borrow_mut().order.sort_by_key(|other| *other == address);
    }
}

#[derive(Debug, Default)]
struct Addresses {
    order: Vec<SocketAddr>,
    /// The one among them that is known only from a connection of the peer.
    seen: Option<SocketAddr>,
}

impl Addresses {
    /// Takes the answer of a look-up. Returns whether it has a new address.
    fn found(&mut self, found: &[SocketAddr]) -> bool {
        self.seen.take_if(|seen| found.contains(seen));
        self.order.retain(|other| found.contains(other) || self.seen == Some(*other));
        let before = self.order.len();
        for address in found {
            if self.order.len() < ADDRESSES_MAX && !self.order.contains(address) {
                self.order.push(*address);
            }
        }
        self.order.len() > before
    }

    fn seen_at(&mut self, address: SocketAddr) {
        if !self.order.contains(&address) {
            self.forget_seen();
            self.order.insert(0, address);
            self.seen = Some(address);
        }
    }

    fn forget_seen(&mut self) {
        let seen = self.seen.take();
        self.order.retain(|other| Some(*other) != seen);
    }
}

/// Looks up a name whenever that is requested, until it is evicted. `text` is its `host:port`.
pub(super) async fn look_up<C: ControlPlane>(control: C, text: String, name: Rc<Name>) {
    let platform = &control.links().platform;
    let look_ups = Rc::clone(&control.links().table.borrow().names.look_ups);
    loop {
        let has_failed =
            name.error.borrow().is_some() && control.links().table.borrow().targets.contains_key(&text);
        tokio::select! {
            biased;
            () = name.requested.notified() => {}
            () = platform.sleep(RETRY_AFTER), if has_failed => {}
        }
        let permit = look_ups.acquire().await;
        if name.is_evicted.get() {
            return;
        }
        let answer = platform.look_up(&text).await;
        drop(permit);
        *name.error.borrow_mut() = answer.as_ref().err().map(ToString::to_string);
        if let Ok(found) = answer {
            // The first dial is waiting for this answer.
            let is_first = name.addresses.borrow().order.is_empty();
            if name.addresses.borrow_mut().found(&found) && !is_first {
                tracing::info!(
                    node = %control.links().node,
                    address = %text,
                    ?found,
                    "host name resolves to a new address"
                );
                control.links().table.borrow().dial_now(&text);
            }
        }
        name.answered.notify_waiters();
        leave_former_address(&control, &text);
        platform.sleep(LOOK_UP_PAUSE).await;
    }
}

/// If the link of a name leads to an unexpected node: closes it once the name has moved, and looks it up
/// again until then.
fn leave_former_address<C: ControlPlane>(control: &C, text: &str) {
    let links = control.links().table.borrow();
    let Some(target) = links.targets.get(text) else { return };
    let Some(address) = target.misdirected_to() else { return };
    let mut addresses = target.name.addresses.borrow_mut();
    if addresses.seen == Some(address) {
        addresses.forget_seen();
    }
    if addresses.order.iter().all(|other| *other == address) {
        return target.name.refresh();
    }
    addresses.order.sort_by_key(|other| *other == address);
    if let Some(outbox) = target.disk.take().and_then(|disk| links.dialled_outbox(disk)) {
        outbox.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7401))
    }

    #[test]
    fn address_that_worked_is_tried_first_while_the_name_has_it() {
        let name = Names::default().name("b:7401");
        let found = |hosts: &[u8]| {
            name.addresses.borrow_mut().found(&hosts.iter().copied().map(at).collect::<Vec<_>>())
        };
        assert!(found(&[1, 2]));
        name.worked_at(at(2));
        assert!(!found(&[1, 2]));
        assert_eq!(name.addresses(), [at(2), at(1)]);
        name.failed_at(at(2));
        assert_eq!(name.addresses(), [at(1), at(2)]);
        assert!(found(&[3, 4, 5, 6, 7]));
        assert_eq!(name.addresses(), [3, 4, 5, 6].map(at));
    }

    #[test]
    fn address_of_an_inbound_connection_outlasts_stale_answers() {
        let mut names = Names::default();
        let name = names.name("b:7401");
        name.addresses.borrow_mut().found(&[at(1)]);
        names.seen_at("b:7401", at(2).ip());
        names.seen_at("b:7401", at(3).ip());
        name.addresses.borrow_mut().found(&[at(1)]);
        assert_eq!(name.addresses(), [at(3), at(1)]);
        name.addresses.borrow_mut().found(&[at(3)]);
        name.addresses.borrow_mut().found(&[at(4)]);
        assert_eq!(name.addresses(), [at(4)]);
    }

    #[test]
    fn full_table_evicts_only_names_that_are_not_dialled() {
        let mut names = Names::default();
        let task = names.name("used:1");
        let target = names.name("used:1");
        let tasks: Vec<_> = (0..NAMES_MAX).map(|number| names.name(&format!("n{number}:1"))).collect();
        assert_eq!(names.by_text.len(), 2);
        assert!(tasks[0].is_evicted.get());
        assert!(!task.is_evicted.get());
        assert!(Rc::ptr_eq(&names.name("used:1"), &target));
    }
}
