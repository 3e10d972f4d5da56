//! Selector: the topics of a subscription.

use crate::cursor::Start;
use crate::error::SubscribeError;
use multibeam_wire::{Delivery, TopicFilter, TopicName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Selector {
    Topic(TopicName),
    Filter(TopicFilter),
    /// The system topics of the connected node.
    System,
}

impl Selector {
    /// Parses a topic or, if `text` contains a wildcard, a filter.
    pub(super) fn parse(text: &str) -> Result<Self, SubscribeError> {
        Ok(if TopicFilter::has_wildcard(text) {
            Self::Filter(TopicFilter::new(text)?)
        } else {
            Self::Topic(TopicName::new(text)?)
        })
    }

    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::Topic(topic) => topic.as_str(),
            Self::Filter(filter) => filter.as_str(),
            Self::System => "",
        }
    }

    /// Whether the cursor in `start`, if any, is of the right kind.
    pub(super) fn accepts(&self, start: &Start) -> bool {
        match start {
            Start::New | Start::Last | Start::First | Start::Values | Start::Since(_) => true,
            Start::After(cursor) => self.has_one_partition() == cursor.position().is_some(),
        }
    }

    pub(super) const fn has_one_partition(&self) -> bool {
        match self {
            Self::Topic(_) | Self::System => true,
            Self::Filter(_) => false,
        }
    }

    /// The topic of a delivery; `None` if it does not belong to this subscription.
    pub(super) fn topic_of(&self, delivery: &Delivery<'_>) -> Option<TopicName> {
        match (self, delivery.topic) {
            (Self::Topic(own), None) => Some(own.clone()),
            (Self::Topic(own), Some(topic)) => Some(own.clone()).filter(|own| own.as_str() == topic),
            (Self::Filter(filter), Some(topic)) => {
                TopicName::new(topic).ok().filter(|_| TopicFilter::matches(filter.as_str(), topic))
            }
            (Self::System, Some(topic)) => TopicName::new(topic).ok(),
            (Self::Filter(_) | Self::System, None) => None,
        }
    }
}
