//! The time of all servers for a publish that they store, beside NATS with JetStream.
//!
//! Three publishers send to the same topic, which has no subscribers. In a cluster each has its own node, so
//! a third of the publishes come to the leader.

use super::{Table, cpu_us};
use crate::accounting::Accounts;
use crate::jetstream::{Jetstream, NatsProtocol, Storage};
use crate::processes::new_folder;
use crate::publishers::{MultibeamProtocol, Publishers};
use anyhow::Result;
use multibeam::local_cluster::{Layout, Nodes, begin};
use multibeam::stop::Stopper;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

const PUBLISHERS: usize = 3;

/// Nodes start, elect a controller and give each partition its replicas.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A round has this many publishes for each one that is outstanding, up to a limit.
const PUBLISHES_PER_OUTSTANDING: u64 = 400;
const PUBLISHES_MAX: u64 = 100_000;

pub(super) fn measure(table: &mut Table<'_>, base_port: u16) -> Result<()> {
    let jetstream = |table: &Table<'_>, folder: &Path, servers, storage| {
        Jetstream::start(Path::new("nats-server"), base_port + 1000, folder, servers, storage, table.cores)
    };
    {
        let (node, folder) = (table.node()?, new_folder()?);
        let nats = jetstream(table, folder.path(), 1, Storage::File)?;
        compare(table, "one node", &[node.address()], &[node.accounts()], &nats, "JetStream without syncs")?;
    }
    let layout = Layout::prepare(3, 1, base_port, None)?;
    let result = crate::runtime()?.block_on(async {
        let mut stopper = Stopper::new(None)?;
        let mut nodes = table.cores.on_server(|| Nodes::start(&layout, false))?;
        let result = begin(&layout, &mut nodes, START_TIMEOUT).await.and_then(|_| {
            let addresses: Vec<_> = layout.places.iter().map(|place| place.clients).collect();
            let processes: Vec<_> = nodes.processes().filter_map(|(_, id)| id).map(Accounts::of).collect();
            let nats = jetstream(table, &layout.folder, 3, Storage::SyncedFile)?;
            compare(table, "three replicas", &addresses, &processes, &nats, "JetStream with syncs")
        });
        nodes.stop(&mut stopper).await;
        result
    });
    layout.tidy();
    result
}

fn compare(
    table: &mut Table<'_>,
    name: &str,
    addresses: &[SocketAddr],
    processes: &[Accounts],
    nats: &Jetstream,
    control_name: &'static str,
) -> Result<()> {
    let spread =
        |addresses: &[SocketAddr]| Vec::from_iter(addresses.iter().copied().cycle().take(PUBLISHERS));
    let mut own = Publishers::connect(&spread(addresses), |index| Box::new(MultibeamProtocol::new(index)))?;
    let mut control =
        Publishers::connect(&spread(&nats.addresses), |index| Box::new(NatsProtocol::new(index)))?;
    let servers: Vec<_> = nats.processes().map(Accounts::of).collect();
    for outstanding in [50, 500] {
        let count = PUBLISHES_MAX.min(PUBLISHES_PER_OUTSTANDING * outstanding);
        table.compare(
            format!("A publish to {name}, {outstanding} outstanding"),
            &mut || cpu_us(processes, || own.run(count, outstanding)),
            control_name,
            &mut || cpu_us(&servers, || control.run(count, outstanding)),
        )?;
    }
    let written = |processes: &[Accounts], publishers: &mut Publishers| {
        let total = || processes.iter().map(Accounts::written_bytes).sum::<Result<u64>>();
        let before = total()?;
        let publishes = publishers.run(PUBLISHES_MAX, 500)?;
        Ok((total()? - before) as f64 / publishes as f64)
    };
    table.compare_in(
        "B",
        format!("Bytes written for a publish to {name}"),
        &mut || written(processes, &mut own),
        control_name,
        &mut || written(&servers, &mut control),
    )
}
