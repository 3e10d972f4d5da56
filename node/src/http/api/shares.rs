//! Divides a limited number of slots, such as requests in progress, among callers.
//!
//! A caller gets a slot as long as it holds fewer than are free. So the first caller takes at most half, the next at
//! most half of the rest, and a new caller is refused only if all slots are taken.

use super::super::caller::Caller;
use super::super::lock;
use super::super::problem::Problem;
use axum::http::StatusCode;
use multibeam_proto::ClientAddress;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Subject(SmolStr),
    Address(ClientAddress),
}

#[derive(Debug)]
pub(super) struct Shares {
    /// What the slots are for, in the plural.
    name: &'static str,
    slots: Arc<Mutex<Slots>>,
}

#[derive(Debug)]
struct Slots {
    free: usize,
    taken: BTreeMap<Holder, usize>,
}

/// One slot, which is free again when this is dropped.
#[derive(Debug)]
pub(super) struct Share {
    holder: Holder,
    slots: Arc<Mutex<Slots>>,
}

impl Shares {
    pub(super) fn new(name: &'static str, slots: usize) -> Self {
        Self { name, slots: Arc::new(Mutex::new(Slots { free: slots, taken: BTreeMap::new() })) }
    }

    pub(super) fn take(&self, caller: &Caller) -> Result<Share, Problem> {
        let by_address = Holder::Address(caller.address.into());
        let holder = caller
            .authorization()
            .map_or(by_address, |authorization| Holder::Subject(authorization.subject.clone()));
        let mut slots = lock(&self.slots);
        let taken = slots.taken.get(&holder).copied().unwrap_or(0);
        if taken >= slots.free {
            let error = format!(
                "too many {} on this node: this client has {taken}, and only {} slots are free; retry later, or raise http_connections_max",
                self.name, slots.free
            );
            return Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, error));
        }
        slots.free -= 1;
        slots.taken.insert(holder.clone(), taken + 1);
        Ok(Share { holder, slots: Arc::clone(&self.slots) })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut slots = lock(&self.slots);
        slots.free += 1;
        if let Some(taken @ 2..) = slots.taken.remove(&self.holder) {
            slots.taken.insert(self.holder.clone(), taken - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_gets_at_most_half_of_the_free_slots() {
        let shares = Shares::new("streams", 16);
        let take_all = |host: u8| {
            let caller = Caller { address: [10, 0, 0, host].into(), token: None, policy: Arc::default() };
            std::iter::from_fn(|| shares.take(&caller).ok()).collect::<Vec<_>>()
        };
        let taken = [1, 2, 3, 4, 5, 6].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [8, 4, 2, 1, 1, 0]);
        drop(taken);
        assert_eq!(take_all(6).len(), 8);
        assert!(lock(&shares.slots).taken.is_empty());
    }
}
