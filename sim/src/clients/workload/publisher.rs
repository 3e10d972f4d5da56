//! Publisher: publishes unique messages in bursts.

use super::DELIVERIES_MIN;
use super::centrifuge::CentrifugePublisher;
use super::http::{self, HttpClient};
use super::mqtt::{self, MqttPublisher};
use crate::clients::Shared;
use crate::history::{PublishId, What, body};
use crate::plan::{OverflowPlan, PlanKind, PublisherPlan, matches};
use crate::platform::Phase;
use crate::random::Random;
use multibeam_client::{Client, Publish, Publishing};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

/// The bodies of large messages. The shortest of them still fit into a frame.
const LARGE_BYTES: RangeInclusive<usize> = 60_000..=100_000;

/// Templates for publishes with several keys.
const TEMPLATES: &[&str] = &["user.*.msg", "device.*.telem", "alarm.*", "chat.room.*", "sys.*"];

/// Pause between two messages of a topic while its subscribers catch up: an acknowledgement may
/// take half a second, and a node may wait for one after two messages.
const CALM_US: u64 = 600_000;

/// Interval at which an idle publisher checks the phase of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A publisher with such pauses takes its topics in turn after the faults.
const SLOW_PAUSE_MS: u64 = 500;

/// Pause during a flood.
const FLOOD_PAUSE_MS: u64 = 1;

/// Unanswered publishes at which a flood pauses, so that it does not dominate the run.
const FLOOD_OPEN_MAX: usize = 400;

/// Unanswered publishes at which a publisher without a deadline waits, so that each has its result soon after
/// a fault.
const OPEN_MAX: usize = 20;

/// How a publisher sends its messages.
pub(super) enum Sender {
    Sdk(Client),
    Http(Box<HttpClient>),
    Mqtt(Box<MqttPublisher>),
    Centrifuge(Box<CentrifugePublisher>),
}

impl Sender {
    async fn pause(&mut self, duration: Duration) {
        match self {
            Self::Sdk(_) | Self::Http(_) => tokio::time::sleep(duration).await,
            Self::Mqtt(publisher) => publisher.wait(duration).await,
            Self::Centrifuge(publisher) => publisher.wait(duration).await,
        }
    }
}

/// A publish that the history has, and that is not sent yet.
pub(super) struct Draft {
    pub(super) publish: PublishId,
    /// Indexes of its topics.
    pub(super) topics: Vec<usize>,
    /// The topic, or with keys the template.
    pub(super) name: String,
    pub(super) keys: Vec<String>,
    pub(super) ttl_ms: Option<u64>,
    pub(super) body: Vec<u8>,
}

impl Draft {
    fn send(self, client: &Client) -> Publishing {
        let Self { name, keys, body, .. } = self;
        let message =
            if keys.is_empty() { Publish::to(name, body) } else { Publish::to_each(name, keys, body) };
        client.publish_with(match self.ttl_ms {
            Some(ttl_ms) => message.ttl(Duration::from_millis(ttl_ms)),
            None => message,
        })
    }
}

struct Publisher {
    shared: Rc<Shared>,
    index: usize,
    process: usize,
    number: u64,
    random: Random,
}

/// Runs until the process is killed.
pub(super) async fn run(shared: Rc<Shared>, mut sender: Sender, index: usize, process: usize) {
    let random = Random::new(shared.plan.seed, &format!("publisher {index} {process}"));
    let mut publisher = Publisher { shared, index, process, number: 0, random };
    let plan = publisher.shared.plan.workload.publishers[index].clone();
    let mut last_said = false;
    if matches!(sender, Sender::Mqtt(_) | Sender::Centrifuge(_)) {
        // It has to be connected before it publishes.
        sender.pause(Duration::ZERO).await;
    }
    loop {
        match publisher.shared.phase() {
            Phase::Faults | Phase::Availability | Phase::Healing => {
                let ordered = publisher.shared.controls.bursts.borrow_mut().remove_entry(&plan.topics[0]);
                if let Some((topic, messages)) = ordered {
                    let plan = PublisherPlan { topics: vec![topic], ..plan.clone() };
                    publisher.publish_burst(&plan, messages, &mut sender).await;
                }
                let messages = publisher.random.range(1..=plan.burst);
                publisher.publish_burst(&plan, messages, &mut sender).await;
                let pause_ms = publisher.random.range(1..=2 * plan.pause_ms);
                let pause_ms = if publisher.floods() { FLOOD_PAUSE_MS } else { pause_ms };
                sender.pause(Duration::from_millis(pause_ms)).await;
            }
            Phase::Settling
                if index == 0
                    && !last_said
                    && let Sender::Sdk(client) = &sender =>
            {
                publisher.publish_last_messages(client).await;
                last_said = true;
            }
            Phase::Forming | Phase::Draining | Phase::Settling | Phase::Over => {
                sender.pause(POLL_INTERVAL).await
            }
        }
    }
}

impl Publisher {
    /// Whether a flood is active and below its limit.
    fn floods(&self) -> bool {
        // Nothing would limit a flood at QoS 0.
        let has_answers = self.shared.plan.mqtt_publisher(self.index).is_none_or(|knobs| knobs.qos > 0);
        has_answers
            && self.shared.time_us() < self.shared.controls.flood_until_us.borrow()[self.index]
            && self.open() < FLOOD_OPEN_MAX
    }

    /// Publishes without a result.
    fn open(&self) -> usize {
        self.shared.progress.open.borrow().keys().filter(|publish| publish.publisher == self.index).count()
    }

    async fn publish_burst(&mut self, plan: &PublisherPlan, messages: u64, sender: &mut Sender) {
        let mut batch = Vec::new();
        for _ in 0..messages {
            let may_publish = plan.client.publish_deadline_ms.is_some() || self.open() < OPEN_MAX;
            let Some(draft) = may_publish.then(|| self.draw(plan)).flatten() else { continue };
            let Sender::Sdk(client) = sender else {
                batch.push(draft);
                continue;
            };
            let shared = Rc::clone(&self.shared);
            let publish = draft.publish;
            let publishing = draft.send(client);
            tokio::task::spawn_local(async move {
                let result = publishing.await;
                shared.publish_ended(publish, result);
            });
        }
        match sender {
            Sender::Sdk(_) => {}
            Sender::Http(client) => http::post(client, &batch).await,
            Sender::Mqtt(publisher) => publisher.publish(batch).await,
            Sender::Centrifuge(publisher) => publisher.publish(batch),
        }
    }

    fn draw(&mut self, plan: &PublisherPlan) -> Option<Draft> {
        let mut topic = self.random.pick(&plan.topics);
        // Recovery needs a new message in each topic, and by chance a slow publisher may leave one out.
        if self.shared.phase() == Phase::Healing && plan.pause_ms >= SLOW_PAUSE_MS {
            topic = plan.topics[self.number as usize % plan.topics.len()];
        }
        if self.must_wait(topic) {
            return None;
        }
        let many = self.random.chance(plan.many_percent).then(|| self.template_for(topic)).flatten();
        // Messages that prove recovery must not expire before they arrive.
        let expiring = self.random.chance(plan.ttl_percent) && self.shared.phase() == Phase::Faults;
        let unit_ms = if plan.client.interface.mqtt().is_some() { 1_000 } else { 1 };
        let ttl_ms = expiring.then(|| self.random.range(1..=plan.ttl_ms).next_multiple_of(unit_ms));
        let (topics, template) = many.map_or((vec![topic], None), |(topics, it)| (topics, Some(it)));
        // A subscriber with a small window needs many round trips for a large message, and would never catch
        // up with a stream of them.
        let may_be_large = plan.large_percent > 0 && self.shared.phase() == Phase::Faults;
        let is_large = may_be_large && self.random.chance(plan.large_percent);
        Some(self.invoke(topics, template, ttl_ms, if is_large { LARGE_BYTES } else { 0..=plan.body_bytes }))
    }

    /// Whether another message now could keep subscribers from catching up. A class may disconnect each
    /// subscriber that is slower than the publishers, and with the limits of a stress plan any subscriber may
    /// be that slow.
    fn must_wait(&self, topic: usize) -> bool {
        let now_us = self.shared.time_us();
        let mut calm = self.shared.progress.calm_until_us.borrow_mut();
        let phase = self.shared.phase();
        let disconnects =
            self.shared.plan.class(topic).overflow == OverflowPlan::Disconnect && phase != Phase::Faults;
        let has_backlog = self.shared.plan.kind() == PlanKind::Stress
            && phase == Phase::Healing
            && self.shared.progress.deliveries.get() >= DELIVERIES_MIN;
        if !disconnects && !has_backlog {
            return false;
        }
        let again = now_us < calm[topic];
        if !again {
            calm[topic] = now_us + CALM_US;
        }
        again
    }

    /// The template that matches `topic`, with all topics that it reaches.
    fn template_for(&self, topic: usize) -> Option<(Vec<usize>, &'static str)> {
        let topics = &self.shared.plan.workload.topics;
        let template = *TEMPLATES.iter().find(|template| matches(template, &topics[topic]))?;
        let all: Vec<usize> = (0..topics.len()).filter(|at| matches(template, &topics[*at])).collect();
        Some((all, template))
    }

    fn invoke(
        &mut self,
        topics: Vec<usize>,
        template: Option<&str>,
        ttl_ms: Option<u64>,
        body_bytes: RangeInclusive<usize>,
    ) -> Draft {
        self.number += 1;
        let publish = PublishId { publisher: self.index, process: self.process, number: self.number };
        let body = body(publish, self.random.length(body_bytes));
        let names = &self.shared.plan.workload.topics;
        let name = template.unwrap_or(&names[topics[0]]).to_owned();
        let keys_for =
            |template| topics.iter().map(|topic| key(template, &names[*topic]).to_owned()).collect();
        let keys = template.map(keys_for).unwrap_or_default();
        let header_bytes = self.shared.plan.mqtt_publisher(self.index).map_or(0, |_| mqtt::HEADER_BYTES_MAX);
        let bytes = body.len() + header_bytes;
        self.shared.record(What::Invoke { publish, topics: topics.clone(), ttl_ms, bytes });
        Draft { publish, topics, name, keys, ttl_ms, body }
    }

    /// Publishes a last message to each topic, repeatedly until it is stored.
    async fn publish_last_messages(&mut self, client: &Client) {
        for topic in 0..self.shared.plan.workload.topics.len() {
            loop {
                let draft = self.invoke(vec![topic], None, None, 0..=16);
                let publish = draft.publish;
                let publishing = draft.send(client);
                self.shared.progress.set_last_message(topic, publish);
                let result = publishing.await;
                let stored = result.is_ok();
                self.shared.publish_ended(publish, result);
                if stored {
                    break;
                }
            }
        }
        self.shared.progress.last_messages_stored.set(true);
    }
}

/// The segment of a topic at the `*` of the template.
fn key<'t>(template: &str, topic: &'t str) -> &'t str {
    let at = template.split('.').position(|segment| segment == "*");
    at.and_then(|at| topic.split('.').nth(at)).unwrap_or_default()
}
