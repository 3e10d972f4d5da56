//! Faults of the end-to-end test. They come one after the other, so that two of three nodes always serve.

use multibeam::Failure;
use multibeam::admin_client::Question;
use multibeam::load::Stopwatch;
use multibeam::local_cluster::{LINKS_BRIDGE, Layout, Nodes};
use multibeam_random::Random;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const LOOK_EACH: Duration = Duration::from_millis(50);

/// A node that has joined again is ready within this time.
const READY_MAX: Duration = Duration::from_secs(30);

/// Size of each node's disk: enough for its log and some snapshots.
const DISK: &str = "size=24m";

const FAULTS: [&str; 6] = ["kill", "pause", "stop", "cut links", "cut off", "full disk"];

pub(crate) struct Faults<'a> {
    layout: &'a Layout,
    random: Random,
    counts: BTreeMap<&'static str, u32>,
    /// Disks of the nodes, which can be filled.
    disks: Vec<PathBuf>,
}

impl<'a> Faults<'a> {
    pub(crate) fn new(layout: &'a Layout, seed: u64) -> Self {
        Self { layout, random: Random::new(seed), counts: BTreeMap::new(), disks: Vec::new() }
    }

    /// Lets one node fail for some time, and waits until it serves again.
    pub(crate) async fn next(&mut self, nodes: &mut Nodes<'_>) -> Result<(), Failure> {
        let index = self.random.below(self.layout.places.len() as u64) as usize;
        let fault = FAULTS[self.random.below(FAULTS.len() as u64) as usize];
        let time = Duration::from_millis(self.random.between(200, 4_000));
        let place = &self.layout.places[index];
        println!("{} {}, {} ms", place.name, fault, time.as_millis());
        let network = self.layout.network.as_ref().ok_or_else(|| "there is no network".to_owned())?;
        let bridges: &[&str] = if fault == "cut off" { &[LINKS_BRIDGE, "clients"] } else { &[LINKS_BRIDGE] };
        match fault {
            "kill" => nodes.kill(index),
            "pause" => nodes.send(index, Signal::STOP),
            "stop" => self.end(nodes, index).await?,
            "full disk" => {
                // As long as the disk is full, a node can't change its vote or store an entry.
                self.end(nodes, index).await?;
                let is_small = self.mount(index)?;
                nodes.start_again(index)?;
                self.wait_until_served(nodes, READY_MAX).await?;
                if !is_small {
                    println!("*** SKIPPED: this process can't mount a disk for the node");
                    return Ok(());
                }
                let _ = fs::write(place.data_dir.join("filler"), vec![0; 32 << 20]);
            }
            _ => bridges.iter().try_for_each(|bridge| network.cut(&place.name, bridge))?,
        }
        tokio::time::sleep(time).await;
        match fault {
            "kill" | "stop" => nodes.start_again(index)?,
            "pause" => nodes.send(index, Signal::CONT),
            "full disk" => {
                fs::remove_file(place.data_dir.join("filler")).map_err(|error| error.to_string())?
            }
            _ => bridges.iter().try_for_each(|bridge| network.join(&place.name, bridge))?,
        }
        *self.counts.entry(fault).or_default() += 1;
        self.wait_until_served(nodes, READY_MAX).await
    }

    /// Asks a node to stop, and waits until it has.
    async fn end(&self, nodes: &mut Nodes<'_>, index: usize) -> Result<(), Failure> {
        nodes.send(index, Signal::TERM);
        let begun = Stopwatch::start();
        while !nodes.has_ended(index) {
            if begun.elapsed() > READY_MAX {
                return Err(format!("{} did not stop", self.layout.places[index].name).into());
            }
            tokio::time::sleep(LOOK_EACH).await;
        }
        Ok(())
    }

    /// Gives a node that does not run a small disk of its own, with its data. Returns whether that is allowed.
    fn mount(&mut self, index: usize) -> Result<bool, Failure> {
        let path = &self.layout.places[index].data_dir;
        if self.disks.contains(path) {
            return Ok(true);
        }
        let files: Vec<(PathBuf, Vec<u8>)> = fs::read_dir(path)
            .and_then(|entries| {
                entries
                    .map(|entry| {
                        let path = entry?.path();
                        Ok((path.clone(), fs::read(path)?))
                    })
                    .collect()
            })
            .map_err(|error| format!("can't read {}: {error}", path.display()))?;
        let status = Command::new("mount").args(["-t", "tmpfs", "-o", DISK, "tmpfs"]).arg(path).status();
        if !status.is_ok_and(|status| status.success()) {
            return Ok(false);
        }
        self.disks.push(path.clone());
        for (path, bytes) in files {
            fs::write(&path, bytes).map_err(|error| format!("can't write {}: {error}", path.display()))?;
        }
        Ok(true)
    }

    /// Waits until all nodes are ready, as an operator would before the next restart. A node that has ended by itself, such as
    /// on a full disk, is started again.
    pub(crate) async fn wait_until_served(
        &self,
        nodes: &mut Nodes<'_>,
        within: Duration,
    ) -> Result<(), Failure> {
        let begun = Stopwatch::start();
        'again: loop {
            if begun.elapsed() > within {
                return Err(format!("P10: not all nodes are ready after {} s", within.as_secs()).into());
            }
            tokio::time::sleep(LOOK_EACH).await;
            for (index, place) in self.layout.places.iter().enumerate() {
                if nodes.has_ended(index) {
                    nodes.start_again(index)?;
                }
                let answer = self.layout.ask(place, &Question::Look("/readyz")).await;
                if !answer.is_ok_and(|answer| answer.is_good()) {
                    continue 'again;
                }
            }
            return Ok(());
        }
    }

    pub(crate) fn summary(&self) -> String {
        let counts: Vec<String> =
            self.counts.iter().map(|(fault, count)| format!("{count} x {fault}")).collect();
        counts.join(", ")
    }
}

impl Drop for Faults<'_> {
    fn drop(&mut self) {
        for disk in &self.disks {
            // Its node may still have open files there.
            let _ = Command::new("umount").arg("--lazy").arg(disk).status();
        }
    }
}
