//! [`PageReaders`]: limits the bytes that the unanswered requests of one user make a replica read.
//!
//! The requests of users for pages are served round-robin, but a page with a large message costs the disk and
//! the links as much as many ordinary ones. The size of a page is not known in advance, so each request of a
//! user is taken to be as large as its last large page.

use crate::collections::fair_queue::UserKey;
use multibeam_model::Time;
use multibeam_model::page::Page;
use std::collections::BTreeMap;
use std::time::Duration;

/// The bytes that one user may have requested. With default settings, this is what all requests of a shard
/// have without large messages.
const REQUESTED_BYTES_MAX: usize = 2 << 20;

/// A page without a large message stays below this size.
const LARGE_PAGE_BYTES: usize = 160 << 10;

/// A large page counts for between one and two of these periods.
const PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct PageReaders {
    /// The user of each unanswered request, by its number. A shard has only a few.
    requests: BTreeMap<u64, UserKey>,
    /// The last large page of each user.
    large_pages: BTreeMap<UserKey, LargePage>,
    /// When the outdated sizes are removed next.
    tidy_at: Time,
}

#[derive(Debug)]
struct LargePage {
    bytes: usize,
    arrived_at: Time,
}

impl PageReaders {
    /// Whether a user may send a further request. It may always have one.
    pub(super) fn may_request(&self, user: UserKey) -> bool {
        let Some(large) = self.large_pages.get(&user) else { return true };
        let requests = self.requests.values().filter(|other| **other == user).count();
        requests * large.bytes < REQUESTED_BYTES_MAX
    }

    pub(super) fn begin(&mut self, number: u64, user: UserKey) {
        self.requests.insert(number, user);
    }

    /// Ends a request, and remembers the size of its page if that is large. `page` is `None` if the request
    /// has failed.
    pub(super) fn end(&mut self, number: u64, page: Option<&Page>, now: Time) {
        let user = self.requests.remove(&number).expect("each request is answered once");
        if self.tidy_at <= now {
            self.large_pages.retain(|_, large| now < large.arrived_at + PERIOD);
            self.tidy_at = now + PERIOD;
        }
        let bytes = page.iter().flat_map(|page| &page.messages).map(|(_, entry)| entry.bytes()).sum();
        if bytes >= LARGE_PAGE_BYTES {
            self.large_pages.insert(user, LargePage { bytes, arrived_at: now });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::entry::Entry;
    use multibeam_wire::Offset;

    #[test]
    fn reader_of_large_messages_gets_fewer_requests_for_a_while() {
        let [large, small] = [1, 2].map(UserKey);
        let entry = Entry { body: vec![0; 1 << 20].into(), ..Entry::default() };
        let messages = vec![(Offset(1), entry.into())];
        let page = Page { to: Offset(1), messages, losses: Default::default(), replay: None };
        let mut readers = PageReaders::default();
        (0..3).for_each(|number| readers.begin(number, large));
        (3..9).for_each(|number| readers.begin(number, small));
        readers.end(0, Some(&page), Time(0));
        assert!(!readers.may_request(large));
        assert!(readers.may_request(small));
        readers.end(3, None, Time(0) + PERIOD);
        assert!(readers.may_request(large));
    }
}
