//! [`Tasks`]: the subscriptions of a connection whose deliveries are not simply passed on to its client. A
//! channel that is running has no task.

use super::channels::{Channels, channel_of};
use super::opening::Opening;
use super::presence::Watch;
use super::queries::Query;
use multibeam_broker::numbers::RequestNumber;
use multibeam_model::Time;
use multibeam_wire::SubscriptionId;
use std::collections::{BTreeMap, BTreeSet};

/// The memory of the entries for one task in both trees, with their spare capacity.
const INDEX_BYTES: usize = 96;

#[derive(Debug)]
pub(super) enum Task {
    /// A channel whose client has not been told its position yet.
    Opening(Opening),
    /// A running channel whose next message stands for earlier ones.
    Conflated,
    /// A temporary subscription that answers a command.
    Query(Query),
    /// The subscription that finds who joins and leaves a channel.
    Watch(Watch),
}

/// Each task has a subscription or a channel, so the limit on subscriptions bounds them.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    tasks: BTreeMap<SubscriptionId, Box<Task>>,
    deadlines: BTreeSet<(Time, SubscriptionId)>,
    queries: usize,
    bytes: usize,
}

impl Task {
    const fn deadline(&self) -> Option<Time> {
        match self {
            Self::Opening(opening) => opening.deadline(),
            Self::Query(query) => Some(query.deadline),
            Self::Conflated | Self::Watch(_) => None,
        }
    }

    /// The request that has opened its subscription, unless that is a channel.
    const fn request(&self) -> Option<RequestNumber> {
        match self {
            Self::Query(query) => query.request,
            Self::Watch(watch) => watch.request,
            Self::Opening(_) | Self::Conflated => None,
        }
    }

    const fn is_query(&self) -> bool {
        matches!(self, Self::Query(_))
    }

    fn bytes(&self) -> usize {
        let contents = match self {
            Self::Query(query) => query.bytes(),
            Self::Watch(watch) => watch.bytes(),
            Self::Opening(_) | Self::Conflated => 0,
        };
        INDEX_BYTES + size_of::<Self>() + contents
    }
}

impl Tasks {
    pub(super) fn get(&self, subscription: SubscriptionId) -> Option<&Task> {
        self.tasks.get(&subscription).map(Box::as_ref)
    }

    /// A task only changes while it is outside of the table, so that the sums here stay right.
    pub(super) fn take(&mut self, subscription: SubscriptionId) -> Option<Box<Task>> {
        let task = self.tasks.remove(&subscription)?;
        if let Some(deadline) = task.deadline() {
            self.deadlines.remove(&(deadline, subscription));
        }
        self.queries -= usize::from(task.is_query());
        self.bytes -= task.bytes();
        Some(task)
    }

    pub(super) fn put(&mut self, subscription: SubscriptionId, task: Box<Task>) {
        self.deadlines.extend(task.deadline().map(|deadline| (deadline, subscription)));
        self.queries += usize::from(task.is_query());
        self.bytes += task.bytes();
        let replaced = self.tasks.insert(subscription, task);
        assert!(replaced.is_none(), "{subscription:?} has a task already");
    }

    /// The query or the watch that a request has opened.
    pub(super) fn with_request(&self, request: RequestNumber) -> Option<SubscriptionId> {
        self.tasks.iter().find(|(_, task)| task.request() == Some(request)).map(|(id, _)| *id)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn overdue(&self, now: Time) -> Option<SubscriptionId> {
        self.deadlines.first().filter(|(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(super) const fn queries(&self) -> usize {
        self.queries
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn invariants(&self, channels: &Channels) {
        let tasks = || self.tasks.values();
        assert_eq!(self.bytes, tasks().map(|task| task.bytes()).sum::<usize>());
        assert_eq!(self.queries, tasks().filter(|task| task.is_query()).count());
        assert_eq!(self.deadlines.len(), tasks().filter_map(|task| task.deadline()).count());
        for (id, task) in &self.tasks {
            assert!(task.is_query() || channels.get(channel_of(*id)).is_some(), "{task:?} has no channel");
        }
    }
}
