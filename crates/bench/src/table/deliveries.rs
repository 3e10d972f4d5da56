//! The server's time for a delivery, and its latency.

use super::script::Script;
use super::{MICROSECONDS, Row, Table, size, thousands};
use crate::comparison::{Contender, Effort, Samples, prepare};
use crate::peer::Peer;
use crate::processes::{Server, this_program};
use crate::protocol::ServerKind;
use crate::report::ContenderReport;
use crate::{SUBSCRIBERS, UNICAST_OUTSTANDING, WEB_OUTSTANDING};
use anyhow::{Context as _, Result};
use multibeam::load::{Pattern, reserve_descriptors};

const UNICAST: Pattern = Pattern::Unicast { users: SUBSCRIBERS, outstanding: UNICAST_OUTSTANDING };

/// The rounds of a turn of [`UNICAST`] at full load.
const UNICAST_ROUNDS: usize = 100;

const BROADCASTS_PER_SECOND: usize = 200;

/// The part of its core that the control needs for the broadcasts at that rate.
const BROADCAST_LOAD: f64 = 0.8;

/// A load for the generator, with the name of its rows.
struct Load {
    what: String,
    pattern: Pattern,
    /// Without it, a round begins when the last one is delivered.
    rate: Option<usize>,
    rounds: usize,
}

/// A control with its name and protocol.
type Control = (&'static str, Server, ServerKind);

pub(super) fn measure_durable(table: &mut Table<'_>) -> Result<()> {
    for users in [SUBSCRIBERS, 10 * SUBSCRIBERS] {
        let what = format!("A message to one of {} users, at full load", thousands(users));
        let pattern = Pattern::Unicast { users, outstanding: UNICAST_OUTSTANDING };
        let load = Load { what, pattern, rate: None, rounds: UNICAST_ROUNDS };
        compare(table, load, table.node()?, ("in memory", table.node_in_memory()?, ServerKind::Node))?;
    }
    for rate in [5000, 20_000] {
        let what = format!("A message to one user, at {} per second", thousands(rate));
        let load = Load { what, pattern: UNICAST, rate: Some(rate), rounds: 2 * rate / UNICAST_OUTSTANDING };
        let bare =
            ("a bare broker that syncs", Server::bare_broker(table.cores)?, ServerKind::Peer(Peer::Nats));
        compare(table, load, table.node()?, bare)?;
    }
    Ok(())
}

pub(super) fn measure_sends(table: &mut Table<'_>) -> Result<()> {
    let peer = |table: &Table<'_>, program, peer: Peer| -> Result<Control> {
        Ok((peer.name(), table.peer(program)?, ServerKind::Peer(peer)))
    };
    let uwebsockets = |table: &Table<'_>| peer(table, "uwebsockets", Peer::UWebSockets);
    let unicast =
        |what: &str| Load { what: what.to_owned(), pattern: UNICAST, rate: None, rounds: UNICAST_ROUNDS };
    compare(
        table,
        unicast("A message to one user, in memory"),
        table.node_in_memory()?,
        uwebsockets(table)?,
    )?;
    let valkey = peer(table, "valkey-server", Peer::Valkey)?;
    compare(table, unicast("A message to one user, at full load"), table.node()?, valkey)?;
    let mut delivery_us = Vec::new();
    for subscribers in [SUBSCRIBERS, 10 * SUBSCRIBERS] {
        let what = format!("A broadcast to {} subscribers, one at a time", thousands(subscribers));
        let pattern = Pattern::Fanout { subscribers, outstanding: 1 };
        let load = Load { what, pattern, rate: None, rounds: 50_000 / subscribers };
        delivery_us.push(compare(table, load, table.node()?, uwebsockets(table)?)?);
    }
    let subscribers = (BROADCAST_LOAD * 1e6 / delivery_us[0]) as usize / BROADCASTS_PER_SECOND;
    let what =
        format!("{BROADCASTS_PER_SECOND} broadcasts per second to {} subscribers", thousands(subscribers));
    let pattern = Pattern::Fanout { subscribers, outstanding: 1 };
    let load = Load { what, pattern, rate: Some(BROADCASTS_PER_SECOND), rounds: 2 * BROADCASTS_PER_SECOND };
    compare(table, load, table.node()?, uwebsockets(table)?).map(drop)
}

pub(super) fn measure_web(table: &mut Table<'_>) -> Result<()> {
    let requests = Pattern::Requests { users: SUBSCRIBERS, outstanding: WEB_OUTSTANDING };
    let fanout = Pattern::Fanout { subscribers: SUBSCRIBERS, outstanding: 1 };
    for (what, pattern, rounds) in [("a message to one user", requests, 300), ("a broadcast", fanout, 50)] {
        let what = format!("HTTP to WebSocket with TLS: {what}");
        let node = Server::web_node(this_program()?, table.cores, 1, "")?;
        let nchan = (Peer::Nchan.name(), table.peer("nginx")?, ServerKind::Peer(Peer::Nchan));
        compare(table, Load { what, pattern, rate: None, rounds }, node, nchan)?;
    }
    Ok(())
}

/// Adds the row for the CPU time of a delivery, and at a fixed rate one for its latency. Returns the time of
/// the control.
fn compare(table: &mut Table<'_>, load: Load, node: Server, (name, control, kind): Control) -> Result<f64> {
    let Load { what, pattern, rate, rounds } = load;
    reserve_descriptors(pattern.clients(pattern.subscribers()))?;
    let mut contenders = [
        Contender::new("Multibeam", node, ServerKind::Node, pattern, table.cores)?,
        Contender::new(name, control, kind, pattern, table.cores)?,
    ];
    let effort = Effort { rounds, turns: 1, pairs: table.rounds };
    prepare(&mut contenders, Effort { rounds: rounds.div_ceil(10), ..effort }, table.progress)?;
    contenders.iter_mut().for_each(|contender| contender.amount.rate = rate.map(|rate| rate as f64));
    let mut samples = Samples::default();
    for _ in 0..effort.pairs {
        samples.add_pair(&mut contenders, effort)?;
    }
    let reports = samples.contenders();
    let mut add = |what, unit, value: fn(&ContenderReport) -> Option<f64>| -> Result<f64> {
        let (own, control) = value(&reports[0]).zip(value(&reports[1])).context("nothing was delivered")?;
        table.add(Row { what, unit, own, control_name: name, control });
        Ok(control)
    };
    if rate.is_some() {
        add(format!("{what}: p99 latency"), "ms", |report| {
            Some(report.latency.as_ref()?.p99_ns as f64 / 1e6)
        })?;
    }
    add(what, MICROSECONDS, |report| Some(report.cpu_ns_per_delivery?.median / 1e3))
}

pub(super) fn measure_protocols(table: &mut Table<'_>) -> Result<()> {
    let (node, mosquitto, valkey) = (table.node()?, table.peer("mosquitto")?, table.peer("valkey-server")?);
    let small = [[100, 100, 400], [100, 100, 4000]];
    let large = [[100, 30, 64 << 10], [100, 3, 1 << 20]];
    let native = ("the native protocol", "native", &node);
    let cases = [
        ("Server-sent events", "sse", native, small),
        ("Centrifugo's protocol", "centrifuge", native, small),
        ("MQTT at QoS 1", "mqtt", ("mosquitto", "mqtt", &mosquitto), small),
        ("The native protocol", "native", ("Valkey", "valkey", &valkey), large),
        ("Server-sent events", "sse", ("Valkey", "valkey", &valkey), large),
        ("Centrifugo's protocol", "centrifuge", ("Valkey", "valkey", &valkey), large),
        ("MQTT at QoS 1", "mqtt", ("Valkey", "valkey", &valkey), large),
    ];
    for (name, protocol, (control_name, control_protocol, server), sizes) in cases {
        for numbers @ [subscribers, _, bytes] in sizes {
            // The subscribers of one side must not get the messages of the other.
            let own_node = table.node()?;
            let mut own = Script::start("broadcast", protocol, &own_node, &numbers)?;
            let mut control = Script::start("broadcast", control_protocol, server, &numbers)?;
            let what = format!("{name}: {} to each of {subscribers} subscribers", size(bytes));
            table.compare(what, &mut || own.server_us(), control_name, &mut || control.server_us())?;
        }
    }
    Ok(())
}
