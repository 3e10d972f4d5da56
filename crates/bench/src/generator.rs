//! Load generator as a child process: takes orders on its standard input and answers on its standard output.
//!
//! Between orders the clients stay connected: they read, acknowledge and send heartbeats, unless their run is
//! paused.

use crate::protocol::{Order, Reply, ServerKind, Setup};
use anyhow::{Context as _, Result, bail};
use multibeam::load::LoadGenerator;
use rustix::io::Errno;
use rustix::process::{Signal, set_parent_process_death_signal};
use std::io::Write;
use std::os::fd::AsFd;

/// Runs until the standard input ends. An error is the last reply.
///
/// # Errors
/// The reply can't be written.
pub(crate) fn generate() -> Result<()> {
    // The standard input is not read during a run. Where this fails, the run ends by itself.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    process_orders().or_else(|error| reply(&Reply::Failed(format!("{error:#}"))))
}

fn process_orders() -> Result<()> {
    let Some(line) = next_line()? else { return Ok(()) };
    let Setup { plan, server, web } = serde_json::from_slice(&line).context("invalid setup")?;
    let dialect = match server {
        ServerKind::Node => None,
        ServerKind::Peer(peer) => Some(peer.dialect()?),
    };
    let mut load = LoadGenerator::new(plan, dialect)?;
    if let Some(credentials) = web {
        load.use_web(crate::web::path(credentials, server)?);
    }
    let mut is_paused = false;
    loop {
        if !is_paused {
            load.idle(std::io::stdin().as_fd())?;
        }
        let Some(line) = load.pause(next_line)? else { return Ok(()) };
        let order = serde_json::from_slice(&line).context("invalid order")?;
        is_paused = matches!(order, Order::Run(amount) if amount.is_continued);
        // A reply that can't be written shows at the next one.
        let progress = |count| drop(reply(&Reply::Progress(count)));
        reply(&match order {
            Order::Connect { subscribers } => {
                load.connect(subscribers, |clients| progress(clients as u64))?;
                Reply::Connected
            }
            Order::Run(amount) => {
                let turn = load.run(amount, progress)?;
                turn.tally.check()?;
                Reply::Ran(turn)
            }
            Order::AwaitNotice(timeout) => Reply::Noticed(load.await_notice(timeout)?),
            Order::Count => Reply::Counted(load.take_tally()),
            Order::Disconnect => {
                load.disconnect(false);
                Reply::Disconnected
            }
            Order::ConnectAndLeave { clients, arrivals } => {
                load.connect_at_most(arrivals.outstanding, clients, |clients| progress(clients as u64))?;
                load.disconnect(arrivals.resets);
                Reply::Disconnected
            }
        })?;
    }
}

fn reply(reply: &Reply) -> Result<()> {
    let mut line = serde_json::to_string(reply)?;
    line.push('\n');
    let mut out = std::io::stdout().lock();
    out.write_all(line.as_bytes()).and_then(|()| out.flush()).context("can't write a reply")
}

/// The next line of the standard input; `None` at its end. Reads no byte after the line: what is left in the
/// pipe wakes [`LoadGenerator::idle`].
fn next_line() -> Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    let mut byte = [0];
    loop {
        match rustix::io::read(std::io::stdin(), &mut byte) {
            Ok(0) => return Ok(None),
            Ok(_) if byte == *b"\n" => return Ok(Some(line)),
            Ok(_) => line.extend_from_slice(&byte),
            Err(Errno::INTR) => {}
            Err(error) => bail!("can't read orders: {}", std::io::Error::from(error)),
        }
    }
}
