//! The server's time for history, for the backlog of a group, and for subscribing.

use super::script::Script;
use super::{Table, thousands};
use crate::processes::Server;
use anyhow::Result;
use std::time::Duration;

/// The inboxes among which [`fill`] spreads its messages.
const USERS: usize = 1000;

const PAGE: usize = 50;

/// A node has flushed its journal after this time.
const FLUSHED_AFTER: Duration = Duration::from_secs(12);

pub(super) fn measure(table: &mut Table<'_>) -> Result<()> {
    for length in [PAGE, 10 * PAGE] {
        let stored = length * USERS;
        let (node, valkey) = (table.node()?, table.peer("valkey-server")?);
        fill(&node, &valkey, stored)?;
        let pages = 10_000 / length;
        let mut own = Script::start("inboxes", "native", &node, &[pages, length])?;
        let mut control = Script::start("inboxes", "valkey", &valkey, &[pages, length])?;
        let what = format!("History over HTTP: a page of {length} of one topic");
        table.compare(what, &mut || own.server_us(), "Valkey", &mut || control.server_us())?;

        let mut filter = Script::start("filter", "native", &node, &[10, PAGE])?;
        let mut topic = Script::start("inboxes", "native", &node, &[200, PAGE])?;
        let what = format!("History over HTTP: a page of {PAGE} of a filter, {} stored", thousands(stored));
        table.compare(what, &mut || filter.server_us(), "one topic", &mut || topic.server_us())?;
    }
    for stored in [2_000, 20_000] {
        let node = table.node()?;
        Script::start("fill", "native", &node, &[stored])?.round()?;
        let mut filter = Script::start("scan", "native", &node, &[10 * PAGE])?;
        let mut valkey = inbox_of_valkey(table)?;
        let what = format!("History over HTTP: each of {} messages of a filter", thousands(stored));
        let mut control = || Ok(valkey.0.server_us()? / PAGE as f64);
        table.compare(what, &mut || filter.server_us(), "Valkey", &mut control)?;
    }
    measure_groups(table)?;
    for count in [400, 4000] {
        let (node, valkey) = (table.node()?, table.peer("valkey-server")?);
        let mut own = Script::start("subscribe", "native", &node, &[count])?;
        let mut control = Script::start("subscribe", "valkey", &valkey, &[count])?;
        let what = format!("Each of {} subscriptions of one connection", thousands(count));
        table.compare(what, &mut || own.server_us(), "Valkey", &mut || control.server_us())?;
    }
    Ok(())
}

/// A script that reads pages of inboxes, and its server.
fn inbox_of_valkey(table: &Table<'_>) -> Result<(Script, Server)> {
    let valkey = table.peer("valkey-server")?;
    Script::start("fill", "valkey", &valkey, &[PAGE * USERS])?.round()?;
    let script = Script::start("inboxes", "valkey", &valkey, &[200, PAGE])?;
    Ok((script, valkey))
}

fn measure_groups(table: &mut Table<'_>) -> Result<()> {
    for stored in [20_000, 200_000] {
        let nodes = [table.node()?, table.node_in_memory()?];
        for node in &nodes {
            Script::start("fill", "native", node, &[stored])?.round()?;
        }
        std::thread::sleep(FLUSHED_AFTER);
        let mut own = Script::start("group", "native", &nodes[0], &[stored])?;
        let mut control = Script::start("group", "native", &nodes[1], &[stored])?;
        let what = format!("A group reads a backlog of {}", thousands(stored));
        table.compare(what, &mut || own.server_us(), "in memory", &mut || control.server_us())?;
    }
    Ok(())
}

/// Stores messages in the inboxes of a node and in as many streams of Valkey.
pub(super) fn fill(node: &Server, valkey: &Server, messages: usize) -> Result<()> {
    Script::start("fill", "native", node, &[messages])?.round()?;
    Script::start("fill", "valkey", valkey, &[messages])?.round()?;
    std::thread::sleep(FLUSHED_AFTER);
    Ok(())
}
