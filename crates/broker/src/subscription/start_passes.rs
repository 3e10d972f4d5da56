//! [`StartPasses`]: the order in which waiting subscriptions are tried, if they are too many for one turn.
//!
//! One pass visits each waiting subscription of one topic log once. During a storm of reconnects, a crowded
//! log may need new passes faster than they end. So the logs are served round-robin, and a pass is never
//! begun again before it has ended. Otherwise some subscriptions would wait until the storm is over.

use crate::log::topic_log::SubscriberRef;
use multibeam_model::ids::LogSlot;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct StartPasses {
    passes: BTreeMap<LogSlot, Pass>,
    /// The round-robin continues with the first log from this slot on.
    next_log: LogSlot,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pass {
    /// Where the pass continues, or `None` if it has not begun. A subscription that was tried may go on
    /// waiting for another log, so the pass can't simply take the first one each time.
    next: Option<SubscriberRef>,
    /// Whether another pass has to follow this one.
    is_repeated: bool,
}

impl StartPasses {
    pub(super) fn is_empty(&self) -> bool {
        self.passes.is_empty()
    }

    /// Makes sure that each waiting subscription of a topic log is tried after this call.
    pub(super) fn request(&mut self, slot: LogSlot) {
        let pass = self.passes.entry(slot).or_default();
        pass.is_repeated = pass.next.is_some();
    }

    /// Takes one step in the pass of the next log, and returns the subscription to try. Returns `None` if
    /// there is no pass, or if that log has no further subscription in `waiting`.
    pub(super) fn step<T>(
        &mut self,
        waiting: &BTreeMap<(LogSlot, SubscriberRef), T>,
    ) -> Option<SubscriberRef> {
        let (&slot, &pass) = self.passes.range(self.next_log..).next().or(self.passes.first_key_value())?;
        self.next_log = slot + 1;
        let entries = waiting.range((slot, pass.next.unwrap_or_default())..);
        let mut remaining = entries.map_while(|((log, subscriber), _)| (*log == slot).then_some(*subscriber));
        let subscriber = remaining.next();
        match remaining.next() {
            Some(next) => self.passes.insert(slot, Pass { next: Some(next), ..pass }),
            None if pass.is_repeated => self.passes.insert(slot, Pass::default()),
            None => self.passes.remove(&slot),
        };
        subscriber
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::ids::ClientSlot;

    /// The clients 0 to 2 wait for log 0, and client 9 waits for log 1. None of them starts.
    fn waiting() -> BTreeMap<(LogSlot, SubscriberRef), ()> {
        let entries = [(0, 0), (0, 1), (0, 2), (1, 9)];
        entries.map(|(log, client)| ((log, SubscriberRef { client, sub: 0 }), ())).into()
    }

    fn step(passes: &mut StartPasses) -> Option<ClientSlot> {
        passes.step(&waiting()).map(|subscriber| subscriber.client)
    }

    #[test]
    fn log_that_keeps_needing_passes_starves_neither_its_last_subscription_nor_another_log() {
        let mut passes = StartPasses::default();
        passes.request(1);
        let tried = [(); 4].map(|()| {
            passes.request(0);
            step(&mut passes)
        });
        assert_eq!(tried, [0, 9, 1, 2].map(Some));
    }

    #[test]
    fn request_during_a_pass_causes_one_further_pass() {
        let mut passes = StartPasses::default();
        passes.request(0);
        passes.request(0);
        assert_eq!(step(&mut passes), Some(0));
        passes.request(0);
        let tried: Vec<_> = std::iter::from_fn(|| step(&mut passes)).collect();
        assert_eq!(tried, [1, 2, 0, 1, 2]);
        assert!(passes.is_empty());
    }
}
