//! Node settings of a plan, and their conversion to a [`NodeConfig`].

use super::classes::{ClassPlan, OverflowPlan, class_set};
use super::{ADMIN_PORT, CLIENT_PORT, NodeFault, Plan, TlsKnobs, TokenKnobs, at_port, tokens};
use multibeam_model::class::{Class, ClassSet};
use multibeam_node::config::NodeConfig;
use multibeam_node::monitoring::WatchdogSettings;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Settings that plans vary; each is named after the node's setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKnobs {
    pub shards: usize,
    pub ring_commands: usize,
    pub ring_replies: usize,
    pub heartbeat_ms: u64,
    pub hello_timeout_ms: u64,
    pub ack_timeout_ms: u64,
    pub publish_deadline_ms: u64,
    pub publish_window_bytes: u32,
    pub requests_in_flight_max: usize,
    pub dedup_bytes_max: usize,
    pub scan_step: u32,
    /// `None` for the default.
    #[serde(default)]
    pub cache_messages_max: Option<usize>,
    pub small_fan_out_max: usize,
    /// `None` for the default.
    #[serde(default)]
    pub quiet_delivery_interval_ms: Option<u64>,
    pub connection_work_max: u64,
    pub turn_work_max: u64,
    pub topics_max: usize,
    pub messages_bytes_max: usize,
    pub users_bytes_max: usize,
    pub classes: Vec<ClassPlan>,
    pub command_batch: usize,
    pub read_budget: usize,
    pub read_chunk: usize,
    pub accept_budget: usize,
    pub send_budget: usize,
    pub send_bytes: usize,
    pub stage_bytes: usize,
    pub command_budget: usize,
    pub connections_max: usize,
    pub refusals_max: usize,
    pub linger_bytes_max: usize,
    /// Set if classes are on disk.
    pub store: Option<super::StoreKnobs>,
    /// Set if clients use TLS and WebSocket.
    pub tls: Option<TlsKnobs>,
    /// Set if clients have tokens.
    pub tokens: Option<TokenKnobs>,
}

/// More than any run publishes.
const ALL_MESSAGES: u32 = 60_000;

impl NodeKnobs {
    /// What the oracles have to know of a configuration.
    pub(super) fn of(config: &NodeConfig) -> Self {
        let NodeConfig { shards, ref shard, ref limits, ring_commands, .. } = *config;
        Self {
            shards,
            ring_commands,
            ring_replies: shard.ring_replies,
            heartbeat_ms: shard.heartbeat_interval.as_millis() as u64,
            hello_timeout_ms: shard.hello_timeout.as_millis() as u64,
            ack_timeout_ms: shard.ack_timeout.as_millis() as u64,
            publish_deadline_ms: shard.publish_deadline.as_millis() as u64,
            publish_window_bytes: shard.publish_window_bytes,
            requests_in_flight_max: shard.requests_in_flight_max,
            dedup_bytes_max: shard.dedup_bytes_max,
            scan_step: shard.scan_step,
            cache_messages_max: None,
            small_fan_out_max: shard.small_fan_out_max,
            quiet_delivery_interval_ms: None,
            connection_work_max: shard.connection_work_max,
            turn_work_max: shard.turn_work_max,
            topics_max: shard.topics_bytes_max / multibeam_shard::footprint().idle_topic,
            messages_bytes_max: shard.messages_bytes_max,
            users_bytes_max: shard.users_bytes_max,
            classes: shard.classes.iter().map(|(_, class)| ClassPlan::of(class)).collect(),
            command_batch: shard.command_batch,
            read_budget: limits.read_budget,
            read_chunk: limits.read_chunk,
            accept_budget: limits.accept_budget,
            send_budget: limits.send_budget,
            send_bytes: limits.send_bytes,
            stage_bytes: limits.stage_bytes,
            command_budget: limits.command_budget,
            connections_max: limits.connections_max,
            refusals_max: limits.refusals_max,
            linger_bytes_max: limits.linger_bytes_max,
            store: Some(super::StoreKnobs::with_defaults(0)),
            tls: None,
            tokens: None,
        }
    }

    /// Lets the node evict and replace no messages.
    pub(crate) fn keep_messages(&mut self) {
        self.messages_bytes_max = 1 << 30;
        self.topics_max = 1 << 20;
        for class in &mut self.classes {
            class.messages = ALL_MESSAGES;
            class.bytes = 64 << 20;
            class.age_ms = None;
            class.overflow = OverflowPlan::Gap;
        }
    }

    /// The classes with which a run begins. They tell the partition of each topic.
    #[must_use]
    pub fn class_set(&self) -> Arc<ClassSet> {
        class_set(&self.classes)
    }

    fn config(&self) -> NodeConfig {
        let mut config = NodeConfig::with_data_dir(PathBuf::from("simulated"));
        config.shards = self.shards;
        config.store = self.store.as_ref().map(super::StoreKnobs::settings).unwrap_or_default();
        // Shorter than many faults, so that a fault that triggers the watchdog is noticed.
        config.watchdog =
            WatchdogSettings { interval: Duration::from_millis(500), limit_min: Duration::from_secs(3) };
        // So that hostile clients reach the limit.
        config.http_connections_max = 32;
        config.ring_commands = self.ring_commands;
        let shard = &mut config.shard;
        shard.ring_replies = self.ring_replies;
        shard.heartbeat_interval = Duration::from_millis(self.heartbeat_ms);
        shard.hello_timeout = Duration::from_millis(self.hello_timeout_ms);
        shard.ack_timeout = Duration::from_millis(self.ack_timeout_ms);
        shard.publish_deadline = Duration::from_millis(self.publish_deadline_ms);
        shard.publish_window_bytes = self.publish_window_bytes;
        shard.requests_in_flight_max = self.requests_in_flight_max;
        shard.dedup_bytes_max = self.dedup_bytes_max;
        shard.scan_step = self.scan_step;
        shard.cache_messages_max = self.cache_messages_max.unwrap_or(shard.cache_messages_max);
        shard.small_fan_out_max = self.small_fan_out_max;
        shard.quiet_delivery_interval =
            self.quiet_delivery_interval_ms.map_or(shard.quiet_delivery_interval, Duration::from_millis);
        shard.connection_work_max = self.connection_work_max;
        shard.turn_work_max = self.turn_work_max;
        shard.topics_bytes_max = self.topics_max * multibeam_shard::footprint().idle_topic;
        shard.messages_bytes_max = self.messages_bytes_max;
        shard.users_bytes_max = self.users_bytes_max;
        shard.classes = class_set(&self.classes);
        shard.command_batch = self.command_batch;
        // So that its entries are displaced.
        shard.history_entries = 64;
        let limits = &mut config.limits;
        limits.read_budget = self.read_budget;
        limits.read_chunk = self.read_chunk;
        limits.accept_budget = self.accept_budget;
        limits.send_budget = self.send_budget;
        limits.send_bytes = self.send_bytes;
        limits.stage_bytes = self.stage_bytes;
        limits.command_budget = self.command_budget;
        limits.connections_max = self.connections_max;
        limits.refusals_max = self.refusals_max;
        limits.linger_bytes_max = self.linger_bytes_max;
        // So that the few clients of a run make a shard free its memory.
        limits.peak_items_min = 1;
        config
    }
}

impl Plan {
    /// The configuration that all nodes of the plan share. It lacks their addresses in the cluster.
    ///
    /// # Panics
    /// If the settings of the plan are invalid.
    #[must_use]
    pub fn node_config(&self) -> NodeConfig {
        let mut config = match &self.settings {
            Some(settings) => {
                let mut config = settings.load().unwrap_or_else(|error| panic!("{error:#}"));
                change_classes(&mut config, let_clients_publish);
                config
            }
            None => {
                let mut config = self.node.config();
                self.cluster.configure(&mut config);
                if self.has_fault(|fault| matches!(fault, NodeFault::BitsFlip { .. })) {
                    // Otherwise reads would not meet the flipped bits.
                    config.store.cache_bytes = 0;
                }
                let replicas = self.cluster.replicas as u8;
                change_classes(&mut config, |class| {
                    class.replicas = replicas;
                    class.min_in_sync = replicas.min(2);
                });
                config
            }
        };
        config.listen = at_port(CLIENT_PORT);
        config.admin = at_port(ADMIN_PORT);
        config.tls = self.node.tls.as_ref().map(TlsKnobs::settings);
        if self.node.tokens.is_some() {
            config.auth.policy = tokens::policy();
        }
        config
    }

    /// The classes that a rehearsal applies in its event "class-change".
    ///
    /// # Panics
    /// If the plan has none, or its settings are invalid.
    pub(crate) fn new_classes(&self) -> Vec<Class> {
        let settings = self.rehearsal.as_ref().and_then(|rehearsal| rehearsal.new_settings.as_ref());
        let config = settings.expect("the event needs new settings").load();
        let mut classes =
            config.unwrap_or_else(|error| panic!("{error:#}")).shard.classes.configured().to_vec();
        classes.iter_mut().for_each(let_clients_publish);
        classes
    }
}

/// The publishers also stand for back ends.
fn let_clients_publish(class: &mut Class) {
    class.clients_publish |= !class.pattern.as_str().starts_with('$');
}

fn change_classes(config: &mut NodeConfig, change: impl Fn(&mut Class)) {
    let mut classes: Vec<Class> = config.shard.classes.configured().to_vec();
    classes.iter_mut().for_each(change);
    config.shard.classes = Arc::new(ClassSet::complete(classes).expect("the patterns are the same"));
}
