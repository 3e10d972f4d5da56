//! Doors (P2): a door sends bursts of numbered events to several topics, and an alarm has a subscription for
//! each of these.
//!
//! The events of one connection of the door are stored in their order. So each connection of the alarm has to
//! get them in that order, as far as they are in one partition.

use super::{Run, SUBSCRIBE_ID, Session};
use crate::clients::workload::mqtt::{Link, parse_gap};
use multibeam_wire::GapReason;
use multibeam_wire::mqtt::{Ack, AckKind, Options, Packet, Properties, Publish, Qos, Version};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const TOPICS: [&str; 4] = ["door/opened", "door/closed", "door/lock", "door/lock/turned"];
const FILTERS: [&str; 4] = ["$gap", "door/opened", "door/closed", "door/lock/#"];

/// The events of one connection of the door. Each has its number as its packet id.
const EVENTS_MAX: u64 = 12;

impl Run {
    pub(super) async fn door(self) {
        for burst in (0..).take_while(|_| !self.is_over()) {
            self.send_burst(burst).await;
        }
    }

    async fn send_burst(&self, burst: u32) -> Option<()> {
        let (mut link, _) = self.connect("door", Version::V5, Session::Clean, None).await?;
        let mut bytes = Vec::new();
        for id in 1..=self.stage.draw(2..=EVENTS_MAX) as u16 {
            let topic = self.stage.random.borrow_mut().pick(&TOPICS);
            let payload = format!("door {burst} {id}");
            let event = Publish {
                qos: Qos::ExactlyOnce,
                topic,
                id,
                payload: payload.as_bytes(),
                ..Publish::default()
            };
            Packet::Publish(event).encode(Version::V5, &mut bytes);
        }
        link.send_bytes(&bytes).await?;
        link.idle(Duration::from_millis(self.stage.draw(200..=1_500))).await
    }

    pub(super) async fn alarm(self) {
        let options = Options(self.stage.draw(1..=2) as u8);
        while !self.is_over() {
            if let Some((mut link, _)) = self.connect("alarm", Version::V5, Session::Persistent, None).await {
                self.check_events(&mut link, options).await;
            }
            self.stage.pause(0..=2_000).await;
        }
    }

    /// Reads events for a while. Returns `None` if the connection has failed.
    async fn check_events(&self, link: &mut Link, options: Options) -> Option<()> {
        link.subscribe(SUBSCRIBE_ID, &FILTERS.map(|filter| (filter, options)), Properties::NONE).await?;
        let until = Instant::now() + Duration::from_millis(self.stage.draw(1_000..=8_000));
        let mut last_events = LastEvents::new();
        while let Some(bytes) = link.poll(until).await? {
            let packet = link.decode(&bytes);
            if let Packet::Publish(event) = packet {
                self.check_event(&event, &mut last_events);
                let kind = if event.qos == Qos::ExactlyOnce { AckKind::PubRec } else { AckKind::PubAck };
                link.send(&Packet::Ack(Ack::new(kind, event.id))).await?;
            } else if let Packet::Ack(Ack { id, .. }) = packet {
                link.send(&Packet::Ack(Ack::new(AckKind::PubComp, id))).await?;
            }
        }
        Some(())
    }

    fn check_event(&self, event: &Publish<'_>, last_events: &mut LastEvents) {
        if event.topic == "$gap" {
            // A new generation may repeat the messages of the former one.
            if matches!(parse_gap(event.payload), Some((.., GapReason::Generation))) {
                last_events.clear();
            }
            return;
        }
        let payload = String::from_utf8_lossy(event.payload);
        let (burst, number) = payload.rsplit_once(' ').expect("only the door uses these topics");
        let number = number.parse().expect("the door numbers its events");
        let partition = self.shared().partition_of(&event.topic.replace('/', "."));
        if let Some(last) =
            last_events.insert((partition, burst.to_owned()), number).filter(|last| *last > number)
        {
            self.shared()
                .fail("P2", format!("the alarm got {payload} on {} after event {last}", event.topic));
        }
    }
}

/// The number of the last event of each burst in each partition.
type LastEvents = BTreeMap<(u32, String), u16>;
