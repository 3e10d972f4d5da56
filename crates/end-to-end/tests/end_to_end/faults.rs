//! Faults of the end-to-end test. They come one after the other, so that two of three nodes always serve.

use crate::STEP_TIMEOUT;
use crate::admin::Admin;
use crate::devices::Devices;
use crate::proxy::Proxy;
use crate::world::{LOOK_EACH, World};
use anyhow::{Context as _, Result, bail};
use multibeam::load::Stopwatch;
use multibeam::local_cluster::{LINKS_BRIDGE, Nodes};
use multibeam_random::Random;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The first faults of each run, with their durations in milliseconds. All later ones are random.
const FIRST: [(Fault, u64); 4] =
    [(Fault::RestartProxy, 200), (Fault::Kill, 1_500), (Fault::Stop, 0), (Fault::Pause, 1_500)];

/// Size of a disk that can be filled, while it is not full. Only the used part takes memory.
const DISK_BYTES: u64 = 4 << 30;

/// To fill a disk, it is shrunk until this much is free, and the rest is taken by a file.
const FILLED_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Pause,
    Stop,
    CutLinks,
    CutOff,
    FullDisk,
    RestartProxy,
    KillAndRestartProxy,
}

impl Fault {
    const ALL: [Self; 8] = [
        Self::Kill,
        Self::Pause,
        Self::Stop,
        Self::CutLinks,
        Self::CutOff,
        Self::FullDisk,
        Self::RestartProxy,
        Self::KillAndRestartProxy,
    ];
}

pub(crate) struct Faults<'a> {
    world: &'a World,
    admin: &'a Admin,
    proxy: &'a Rc<Proxy>,
    devices: &'a Devices,
    random: Random,
    counts: BTreeMap<Fault, usize>,
    /// Disks of the nodes, which can be filled.
    disks: Vec<PathBuf>,
}

impl<'a> Faults<'a> {
    pub(crate) fn new(
        world: &'a World,
        admin: &'a Admin,
        proxy: &'a Rc<Proxy>,
        devices: &'a Devices,
        seed: u64,
    ) -> Self {
        let random = Random::new(seed);
        Self { world, admin, proxy, devices, random, counts: BTreeMap::new(), disks: Vec::new() }
    }

    /// The number of faults so far.
    pub(crate) fn count(&self) -> usize {
        self.counts.values().sum()
    }

    pub(crate) async fn cause_next(&mut self, nodes: &mut Nodes<'_>) -> Result<()> {
        if let Some((fault, time_ms)) = FIRST.get(self.count()) {
            return self.cause(*fault, Duration::from_millis(*time_ms), nodes).await;
        }
        let fault = Fault::ALL[self.random.below(Fault::ALL.len() as u64) as usize];
        let time = Duration::from_millis(self.random.between(200, 4_000));
        self.cause(fault, time, nodes).await
    }

    /// Lets the proxy or a random node fail for some time, and waits until all nodes serve again.
    async fn cause(&mut self, fault: Fault, time: Duration, nodes: &mut Nodes<'_>) -> Result<()> {
        let places = &self.admin.layout.places;
        let index = self.random.below(places.len() as u64) as usize;
        let target = if fault == Fault::RestartProxy { "the proxy" } else { &places[index].name };
        println!(
            "{:5.1} s  {fault:?}: {target}, {} ms",
            self.world.elapsed().as_secs_f64(),
            time.as_millis()
        );
        match fault {
            Fault::Kill => {
                nodes.kill(index);
                sleep(time).await;
                nodes.start_again(index)?;
            }
            Fault::Pause => {
                nodes.send(index, Signal::STOP);
                sleep(time).await;
                nodes.send(index, Signal::CONT);
            }
            Fault::Stop => {
                self.stop(nodes, index).await?;
                sleep(time).await;
                nodes.start_again(index)?;
            }
            Fault::CutLinks => self.cut(index, &[LINKS_BRIDGE], time).await?,
            Fault::CutOff => self.cut(index, &[LINKS_BRIDGE, "clients"], time).await?,
            Fault::FullDisk => self.fill_disk(nodes, index, time).await?,
            Fault::RestartProxy => {
                self.restart_proxy(time).await;
                // The failure of a node would delay the wills.
                self.world.wait_for(|| self.devices.missing()).await?;
            }
            Fault::KillAndRestartProxy => {
                nodes.kill(index);
                self.restart_proxy(time).await;
                nodes.start_again(index)?;
            }
        }
        *self.counts.entry(fault).or_default() += 1;
        self.wait_until_served(nodes).await
    }

    /// Asks a node to stop, and waits until it has.
    async fn stop(&self, nodes: &mut Nodes<'_>, index: usize) -> Result<()> {
        nodes.send(index, Signal::TERM);
        let begun = Stopwatch::start();
        while !nodes.has_ended(index) {
            if begun.elapsed() > STEP_TIMEOUT {
                bail!("{} did not stop", self.admin.layout.places[index].name);
            }
            sleep(LOOK_EACH).await;
        }
        Ok(())
    }

    async fn restart_proxy(&self, time: Duration) {
        self.proxy.stop();
        sleep(time).await;
        self.proxy.listen();
    }

    async fn cut(&self, index: usize, bridges: &[&str], time: Duration) -> Result<()> {
        let network = self.admin.layout.network.as_ref().unwrap();
        let name = &self.admin.layout.places[index].name;
        bridges.iter().try_for_each(|bridge| network.cut(name, bridge))?;
        sleep(time).await;
        bridges.iter().try_for_each(|bridge| network.join(name, bridge))
    }

    /// As long as its disk is full, a node can't change its vote or store an entry or a message.
    async fn fill_disk(&mut self, nodes: &mut Nodes<'_>, index: usize, time: Duration) -> Result<()> {
        let path = &self.admin.layout.places[index].data_dir;
        if !self.disks.contains(path) {
            self.stop(nodes, index).await?;
            self.move_to_own_disk(path).with_context(|| format!("can't move {}", path.display()))?;
            nodes.start_again(index)?;
            self.wait_until_served(nodes).await?;
        }
        if !self.disks.contains(path) {
            println!("*** SKIPPED: this process can't mount a disk for the node");
            return Ok(());
        }
        let usage = rustix::fs::statvfs(path).unwrap();
        let used_bytes = (usage.f_blocks - usage.f_bfree) * usage.f_frsize;
        mount(path, &format!("remount,size={}", used_bytes + FILLED_BYTES));
        let _ = fs::write(path.join("filler"), vec![0; 2 * FILLED_BYTES as usize]);
        sleep(time).await;
        fs::remove_file(path.join("filler")).unwrap();
        mount(path, &format!("remount,size={DISK_BYTES}"));
        Ok(())
    }

    /// Gives a node that does not run a disk of its own with its data, if that is allowed.
    fn move_to_own_disk(&mut self, path: &Path) -> std::io::Result<()> {
        let mut files = Vec::new();
        for entry in fs::read_dir(path)? {
            let file = entry?.path();
            files.push((fs::read(&file)?, file));
        }
        if mount(path, &format!("size={DISK_BYTES}")) {
            self.disks.push(path.to_owned());
            for (bytes, file) in files {
                fs::write(file, bytes)?;
            }
        }
        Ok(())
    }

    /// Waits until all nodes are ready, as an operator would before the next restart. A node that has exited
    /// after its disk was full is started again.
    pub(crate) async fn wait_until_served(&self, nodes: &mut Nodes<'_>) -> Result<()> {
        let begun = Stopwatch::start();
        loop {
            self.world.check()?;
            let mut reasons = Vec::new();
            for (index, place) in self.admin.layout.places.iter().enumerate() {
                if nodes.has_ended(index) {
                    if !self.disks.contains(&place.data_dir) {
                        bail!("{} has exited by itself", place.name);
                    }
                    nodes.start_again(index)?;
                }
                if let Err(reason) = self.admin.check_ready(index).await {
                    reasons.push(format!("{} is not ready ({reason:#})", place.name));
                }
            }
            if reasons.is_empty() {
                return Ok(());
            } else if begun.elapsed() > STEP_TIMEOUT {
                bail!("P10: after {} s, {}", STEP_TIMEOUT.as_secs(), reasons.join(", "));
            }
            sleep(LOOK_EACH).await;
        }
    }

    pub(crate) fn summary(&self) -> String {
        let counts: Vec<String> =
            self.counts.iter().map(|(fault, count)| format!("{count} x {fault:?}")).collect();
        counts.join(", ")
    }
}

/// Mounts a file system in memory, or changes its options. Returns whether that has succeeded.
fn mount(path: &Path, options: &str) -> bool {
    let status = Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(path).status();
    status.is_ok_and(|status| status.success())
}

impl Drop for Faults<'_> {
    fn drop(&mut self) {
        for disk in &self.disks {
            // Its node may still have open files there.
            let _ = Command::new("umount").arg("--lazy").arg(disk).status();
        }
    }
}
