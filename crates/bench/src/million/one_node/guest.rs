//! Runs the benchmark in User-mode Linux, a kernel that runs as a process and has limits of its own.
//!
//! The guest has one processor, no network device, and reads the files of the host. Its system calls cost
//! several times as much as those of the host, while other code runs at full speed.

use crate::cores::{Cores, Side};
use crate::million::MillionArgs;
use crate::processes::new_folder;
use anyhow::{Context as _, Result, anyhow, bail};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, io};

/// Memory of the guest: for itself, and for both ends of each connection.
const BASE_MIB: u32 = 1024;
const CONNECTIONS_PER_MIB: u32 = 76;

/// The same for MQTT devices, whose sessions are also in the data directory, which is in memory.
const DEVICES_PER_MIB: u32 = 62;

/// Each page of a process in the guest may be a mapping of its own in the host.
const MAPPINGS_PER_CONNECTION: u32 = 1;

/// Set in the guest, which must not start another one.
const IS_GUEST: &str = "MULTIBEAM_BENCH_GUEST";

/// Prints the progress and the report of the guest.
pub(super) fn run(args: &MillionArgs, cores: &Cores) -> Result<()> {
    if std::env::var_os(IS_GUEST).is_some() {
        bail!("its limit is too low as well");
    }
    let mappings = args.connections.saturating_mul(MAPPINGS_PER_CONNECTION);
    let mappings_max =
        fs::read_to_string("/proc/sys/vm/max_map_count").ok().and_then(|max| max.trim().parse().ok());
    if mappings_max.is_some_and(|max: u32| max < mappings) {
        bail!("it needs more memory mappings; run sysctl vm.max_map_count={mappings}");
    }
    let folder = new_folder()?;
    let report = boot(args, cores, folder.path())?;
    io::Write::write_all(&mut io::stdout(), &report).context("can't print the report")
}

fn boot(args: &MillionArgs, cores: &Cores, folder: &Path) -> Result<Vec<u8>> {
    let init = folder.join("init");
    init_script(args, folder)
        .and_then(|script| fs::write(&init, script))
        .and_then(|()| fs::set_permissions(&init, fs::Permissions::from_mode(0o700)))
        .with_context(|| format!("can't write {}", init.display()))?;
    let mut kernel = Command::new("linux.uml");
    let per_mib = if args.mqtt { DEVICES_PER_MIB } else { CONNECTIONS_PER_MIB };
    kernel.arg(format!("mem={}M", BASE_MIB + args.connections / per_mib));
    kernel.arg(format!("init={}", init.display()));
    kernel.arg(format!("thash_entries={}", 4 * u64::from(args.connections)));
    kernel.args(["rootfstype=hostfs", "ro", "con=null", "con0=null,fd:2", "loglevel=0", "init_on_alloc=0"]);
    // It keeps its memory in a file there, and signals its whole process group when it ends.
    kernel.env("TMPDIR", "/dev/shm").process_group(0).stdin(Stdio::null()).stdout(Stdio::null());
    cores
        .spawn(Side::Server, &mut kernel)
        .and_then(|mut guest| guest.wait())
        .map_err(|error| anyhow!("can't run linux.uml: {error}; install the package user-mode-linux"))?;
    fs::read(folder.join("report")).map_err(|_| anyhow!("the benchmark has failed; see the lines above"))
}

/// The first process of the guest. It leaves a file `report` in `folder` if the benchmark succeeds.
fn init_script(args: &MillionArgs, folder: &Path) -> io::Result<String> {
    let quote = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let path = |path: &Path| quote(&path.to_string_lossy());
    let program = path(&std::env::current_exe()?);
    let current = path(&std::env::current_dir()?);
    let folder = path(folder);
    let arguments: String = std::env::args().skip(1).map(|argument| quote(&argument) + " ").collect();
    let files = 2 * u64::from(args.connections) + 65_536;
    Ok(format!(
        "#!/bin/sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/run {IS_GUEST}=1
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t tmpfs run /run
mount -t hostfs none {folder} -o {folder}
ip link set lo up
for limit in nr_open file-max epoll/max_user_watches; do echo $((2 * {files})) >/proc/sys/fs/$limit; done
ulimit -n {files}
cd {current}
# The console of the guest is a terminal, but that of the host may not be.
{{ {program} {arguments}>/run/report && cp /run/report {folder}/report; }} 2>&1 | cat
sync
echo o >/proc/sysrq-trigger
sleep 60
"
    ))
}
