//! Shares of callers in a limited number of places, such as requests in progress.
//!
//! A caller gets a place while it has fewer than are free. So one caller takes at most half, the next at most half of the
//! rest, and a new one is refused only if all are taken.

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
    /// What the places are for, in the plural.
    name: &'static str,
    places: Arc<Mutex<Places>>,
}

#[derive(Debug)]
struct Places {
    free: usize,
    taken: BTreeMap<Holder, usize>,
}

/// A place; it is free again when this is dropped.
#[derive(Debug)]
pub(super) struct Share {
    holder: Holder,
    places: Arc<Mutex<Places>>,
}

impl Shares {
    pub(super) fn new(name: &'static str, places: usize) -> Self {
        Self { name, places: Arc::new(Mutex::new(Places { free: places, taken: BTreeMap::new() })) }
    }

    pub(super) fn take(&self, caller: &Caller) -> Result<Share, Problem> {
        let by_address = Holder::Address(caller.address.into());
        let holder = caller
            .authorization()
            .map_or(by_address, |authorization| Holder::Subject(authorization.subject.clone()));
        let mut places = lock(&self.places);
        let taken = places.taken.get(&holder).copied().unwrap_or(0);
        if taken >= places.free {
            let error = format!("this client has {taken} {}, which is its share; retry later", self.name);
            return Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, error));
        }
        places.free -= 1;
        places.taken.insert(holder.clone(), taken + 1);
        Ok(Share { holder, places: Arc::clone(&self.places) })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut places = lock(&self.places);
        places.free += 1;
        if let Some(taken @ 2..) = places.taken.remove(&self.holder) {
            places.taken.insert(self.holder.clone(), taken - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_leaves_as_many_places_as_it_takes() {
        let shares = Shares::new("streams", 16);
        let take_all = |host: u8| {
            let caller = Caller { address: [10, 0, 0, host].into(), token: None, policy: Arc::default() };
            std::iter::from_fn(|| shares.take(&caller).ok()).collect::<Vec<_>>()
        };
        let taken = [1, 2, 3, 4, 5, 6].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [8, 4, 2, 1, 1, 0]);
        drop(taken);
        assert_eq!(take_all(6).len(), 8);
        assert!(lock(&shares.places).taken.is_empty());
    }
}
