//! A fleet of MQTT devices with wills, and a back end that watches their status.
//!
//! A device numbers its connections. It publishes "online N" after it has connected, and its will is "offline
//! N". A will has to arrive at most once, and not after the "online" of a later connection. A node may drop a
//! will if its device returns, so most devices stay away after a restart of the proxy until the back end has
//! their will.

use crate::mqtt::{Connection, PING_EACH};
use crate::native;
use crate::proxy::Proxy;
use crate::world::{LOOK_EACH, RECONNECT_AFTER, World};
use multibeam_client::{Event, Message, Start};
use multibeam_wire::mqtt::{Connect, Packet, Publish, Qos};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use tokio::task::spawn_local;
use tokio::time::sleep;

/// Each shard loses about twenty devices when the proxy restarts.
const DEVICES: usize = 120;

/// One in this many devices never waits for its will.
const IMPATIENT_ONE_IN: usize = 8;

pub(crate) struct Devices {
    world: Rc<World>,
    proxy: Rc<Proxy>,
    all: RefCell<Vec<Device>>,
    /// Devices wait for their will after the failure of their node too.
    awaits_delayed_wills: bool,
}

#[derive(Clone, Default)]
struct Device {
    /// The number of its open connection.
    connected: Option<u64>,
    /// The connections that a node has accepted.
    accepted: BTreeSet<u64>,
    /// The highest connection of which the back end has received "online".
    online: u64,
    /// The connections whose will the back end has received.
    wills: BTreeSet<u64>,
    /// The connection for whose will it waits.
    awaited_will: Option<u64>,
}

impl Devices {
    pub(crate) fn start(world: &Rc<World>, proxy: &Rc<Proxy>, awaits_delayed_wills: bool) -> Rc<Self> {
        let devices = Rc::new(Self {
            world: Rc::clone(world),
            proxy: Rc::clone(proxy),
            all: RefCell::new(vec![Device::default(); DEVICES]),
            awaits_delayed_wills,
        });
        spawn_local(Rc::clone(&devices).watch());
        for index in 0..DEVICES {
            spawn_local(Rc::clone(&devices).run(index));
        }
        devices
    }

    /// Why the back end does not see all devices online.
    pub(crate) fn missing(&self) -> Option<String> {
        let all = self.all.borrow();
        let wills = all.iter().filter(|device| device.awaited_will.is_some()).count();
        let offline = all.iter().filter(|device| device.connected != Some(device.online)).count();
        (offline > 0).then(|| format!("{offline} devices are not online, and {wills} wills have not arrived"))
    }

    pub(crate) fn summary(&self) -> String {
        let wills: usize = self.all.borrow().iter().map(|device| device.wills.len()).sum();
        format!("{wills} wills")
    }

    async fn run(self: Rc<Self>, index: usize) {
        for number in 1..=u64::MAX {
            let stops = self.proxy.stops();
            self.stay_connected(index, number).await;
            let was_accepted = self.all.borrow_mut()[index].connected.take().is_some();
            let is_will_due = self.proxy.stops() > stops || self.awaits_delayed_wills;
            if was_accepted && is_will_due && !index.is_multiple_of(IMPATIENT_ONE_IN) {
                self.all.borrow_mut()[index].awaited_will = Some(number);
                while !self.all.borrow()[index].wills.contains(&number) {
                    sleep(LOOK_EACH).await;
                }
                self.all.borrow_mut()[index].awaited_will = None;
            }
            sleep(RECONNECT_AFTER).await;
        }
    }

    /// Returns when the connection has failed.
    async fn stay_connected(&self, index: usize, number: u64) -> Option<()> {
        let topic = format!("disk/status/{index}");
        let status =
            Publish { qos: Qos::AtLeastOnce, is_retained: true, topic: &topic, ..Publish::default() };
        let offline = format!("offline {number}");
        let connect = Connect {
            is_clean: true,
            client_id: &format!("device-{index}"),
            will: Some(Publish { payload: offline.as_bytes(), ..status }),
            ..Connect::default()
        };
        let mut connection = Connection::open(&self.world, connect).await?;
        self.all.borrow_mut()[index].connected = Some(number);
        self.all.borrow_mut()[index].accepted.insert(number);
        connection.subscribe(&[&format!("memory/command/{index}")]).await?;
        let online = format!("online {number}");
        connection.send(&Packet::Publish(Publish { id: 2, payload: online.as_bytes(), ..status })).await?;
        loop {
            connection.poll(PING_EACH).await?;
        }
    }

    async fn watch(self: Rc<Self>) {
        let client = native::connect();
        let mut events = client.subscribe("disk.status.*", Start::First).unwrap();
        while let Some(event) = events.next().await {
            if let Event::Message(message) = &event {
                self.handle_status(message);
            } else if matches!(event, Event::Gap { .. } | Event::Ended(_)) {
                self.world.fail(format!("the back end of the devices received {event:?}"));
            }
        }
    }

    fn handle_status(&self, message: &Message) {
        let index: usize = message.topic.as_str().rsplit('.').next().unwrap().parse().unwrap();
        let (status, number) = std::str::from_utf8(&message.body).unwrap().split_once(' ').unwrap();
        let number: u64 = number.parse().unwrap();
        let device = &mut self.all.borrow_mut()[index];
        if status == "online" {
            device.online = device.online.max(number);
        } else if !device.wills.insert(number) {
            self.world.fail(format!("the will of connection {number} of device {index} arrived twice"));
        } else if number < device.online && device.accepted.contains(&number) {
            // An attempt that the device gave up is different: a suspended node may accept it after the next
            // one.
            self.world.fail(format!(
                "the will of connection {number} of device {index} arrived after connection {} was online",
                device.online
            ));
        }
    }
}
