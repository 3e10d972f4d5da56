//! The client's time for a message, with each SDK and with the command line.

use super::script::{Language, Script};
use super::{Table, cpu_us, size};
use crate::BODY_BYTES;
use crate::accounting::Accounts;
use crate::processes::{Server, new_folder, run_for_cpu_us, this_program};
use anyhow::Result;
use multibeam_client::{Client, Config, TcpConnector};
use std::collections::VecDeque;
use std::fs::File;
use std::process::Command;

const SIZES: [usize; 2] = [BODY_BYTES, 10 * BODY_BYTES];

/// The messages of a round.
const MESSAGES: usize = 40_000;
const PYTHON_MESSAGES: usize = 5000;
const REQUESTS: usize = 500;

/// The publishes that the Rust SDK has in flight, as the scripts do.
const OUTSTANDING: usize = 200;

const TOPIC: &str = "bench.published";

pub(super) fn measure_javascript(table: &mut Table<'_>) -> Result<()> {
    measure_scripts(table, Language::Javascript, "JavaScript SDK", ["node-redis", "nats.js"], MESSAGES)
}

pub(super) fn measure_python(table: &mut Table<'_>) -> Result<()> {
    measure_scripts(table, Language::Python, "Python `Client`", ["redis-py", "nats.py"], PYTHON_MESSAGES)?;
    let node = table.node()?;
    for bytes in SIZES {
        let start =
            |protocol| Script::start_in(Language::Python, "request", protocol, &node, &[REQUESTS, bytes]);
        let (mut own, mut control) = (start("native")?, start("plain")?);
        let what = format!("Python `HttpApi` publishes {}", size(bytes));
        table.compare(what, &mut || own.client_us(), "`http.client`", &mut || control.client_us())?;
    }
    Ok(())
}

fn measure_scripts(
    table: &mut Table<'_>,
    language: Language,
    name: &str,
    [publisher, receiver]: [&'static str; 2],
    count: usize,
) -> Result<()> {
    let (node, valkey, nats) = (table.node()?, table.peer("valkey-server")?, table.peer("nats-server")?);
    for bytes in SIZES {
        let numbers = [count, bytes];
        let start = |load, protocol, server| Script::start_in(language, load, protocol, server, &numbers);
        let (mut own, mut control) =
            (start("publish", "native", &node)?, start("publish", "valkey", &valkey)?);
        let what = format!("{name} publishes {}", size(bytes));
        table.compare(what, &mut || own.client_us(), publisher, &mut || control.client_us())?;

        let receive = |protocol, server| -> Result<_> {
            let mut subscriber = start("receive", protocol, server)?;
            let mut feed = Script::start("feed", protocol, server, &numbers)?;
            Ok(move || {
                cpu_us(&[subscriber.accounts()], || {
                    subscriber.begin_round()?;
                    feed.round()?;
                    subscriber.end_round()
                })
            })
        };
        let what = format!("{name} receives {}", size(bytes));
        table.compare(what, &mut receive("native", &node)?, receiver, &mut receive("nats", &nats)?)?;
    }
    Ok(())
}

pub(super) fn measure_rust(table: &mut Table<'_>) -> Result<()> {
    let (node, valkey) = (table.node()?, table.peer("valkey-server")?);
    let folder = new_folder()?;
    let (lines, commands) = (folder.path().join("lines"), folder.path().join("commands"));
    for bytes in SIZES {
        let body = "x".repeat(bytes);
        std::fs::write(&lines, format!("{body}\n").repeat(MESSAGES))?;
        std::fs::write(&commands, format!("PUBLISH {TOPIC} {body}\r\n").repeat(MESSAGES))?;
        let mut control = || {
            let mut command = Command::new("valkey-cli");
            command
                .args(["--pipe", "-p", &valkey.address().port().to_string()])
                .stdin(File::open(&commands)?);
            Ok(run_for_cpu_us(&mut command)? / MESSAGES as f64)
        };
        let mut command_line = || {
            let mut command = this_program()?;
            command.args(["pub", TOPIC, "-", "--quiet", "--server", &node.address().to_string()]);
            Ok(run_for_cpu_us(command.stdin(File::open(&lines)?))? / MESSAGES as f64)
        };
        let what = format!("`multibeam pub -` publishes {}", size(bytes));
        table.compare(what, &mut command_line, "`valkey-cli --pipe`", &mut control)?;
        let what = format!("Rust SDK publishes {}", size(bytes));
        table.compare(what, &mut || publish_here(&node, &body), "`valkey-cli --pipe`", &mut control)?;
    }
    Ok(())
}

/// Publishes a round with the Rust SDK in this process.
fn publish_here(node: &Server, body: &str) -> Result<f64> {
    let accounts = Accounts::of(std::process::id());
    crate::runtime()?.block_on(async {
        let client = Client::connect(Config::new(node.address().to_string()), TcpConnector);
        client.publish(TOPIC, body.to_owned()).await?;
        let before_ns = accounts.cpu_ns()?;
        let mut in_flight = VecDeque::new();
        for number in 0..MESSAGES + OUTSTANDING {
            in_flight.extend((number < MESSAGES).then(|| client.publish(TOPIC, body.to_owned())));
            if let Some(oldest) = in_flight.pop_front_if(|_| number >= OUTSTANDING) {
                oldest.await?;
            }
        }
        Ok((accounts.cpu_ns()? - before_ns) as f64 / 1e3 / MESSAGES as f64)
    })
}
