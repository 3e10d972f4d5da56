//! The time for each message of a backup and of a restore, in the server and the command together.

use super::reading::fill;
use super::{Table, cpu_us, thousands};
use crate::processes::{new_folder, run_for_cpu_us, this_program};
use anyhow::{Context as _, Result};
use std::process::Command;

pub(super) fn measure(table: &mut Table<'_>) -> Result<()> {
    for stored in [50_000, 500_000] {
        let (node, valkey) = (table.node()?, table.peer("valkey-server")?);
        fill(&node, &valkey, stored)?;
        let folder = new_folder()?;
        let file = folder.path().join("backup");
        let admin = node.admin().context("the node has no admin server")?.to_string();
        let count = stored as f64;
        let ask_valkey = |words: &[&str]| {
            let mut command = Command::new("valkey-cli");
            command.args(["-e", "-p", &valkey.address().port().to_string()]).args(words);
            cpu_us(&[valkey.accounts()], || run_for_cpu_us(&mut command).map(|_| stored as u64))
        };

        let mut backup = || {
            let _ = std::fs::remove_file(&file);
            let mut command_us = 0.0;
            let node_us = cpu_us(&[node.accounts()], || {
                command_us = run_for_cpu_us(this_program()?.args(["backup", "--admin", &admin]).arg(&file))?;
                Ok(stored as u64)
            })?;
            Ok(node_us + command_us / count)
        };
        let what = format!("Backup: each of {} messages", thousands(stored));
        table.compare(what, &mut backup, "Valkey", &mut || ask_valkey(&["SAVE"]))?;

        let mut restore = || {
            let data_dir = new_folder()?;
            let mut command = this_program()?;
            command.arg("restore").arg(&file).arg("--data-dir").arg(data_dir.path());
            Ok(run_for_cpu_us(&mut command)? / count)
        };
        let what = format!("Restore: each of {} messages", thousands(stored));
        table.compare(what, &mut restore, "Valkey", &mut || ask_valkey(&["DEBUG", "RELOAD", "NOSAVE"]))?;
    }
    Ok(())
}
