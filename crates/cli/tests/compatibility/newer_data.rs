//! Data of a newer version is refused with an error that says so, and no byte of it changes.

use super::{check_messages, start_with, unpack};
use crate::command_line::{fails, scratch, wait_until};
use crate::custom_build;
use crate::processes::status;
use multibeam_cluster::metadata::FEATURE_LEVEL;
use multibeam_fixtures::{own_version, read};
use multibeam_node::linux::os::DataDir;
use multibeam_store::Backend;
use multibeam_store::backup::{MAGIC, Manifest, frame, read_frame};
use redb::{Database, StorageBackend, TableDefinition, WriteTransaction};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A number that no format of this build has.
const NEWER: u8 = 99;

/// Checks that each command refuses the data directory for this reason, and leaves it as it is.
#[track_caller]
pub(super) fn assert_refused(data_dir: &Path, reason: &str) {
    let before = files(data_dir);
    let salvaged = data_dir.join("salvaged.backup");
    let backup = own_version().join("node.backup");
    for command in [
        &["serve", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--discard-store"][..],
        &["salvage"],
        &["salvage", "--backup", salvaged.to_str().unwrap()],
        &["mark-restored"],
        &["restore", backup.to_str().unwrap()],
    ] {
        let args = [command, &["--data-dir", data_dir.to_str().unwrap()]].concat();
        fails(&args, 1, &["written by a newer version", reason, "nothing was changed"]);
        assert!(files(data_dir) == before, "{command:?} has changed the data directory");
    }
}

pub(super) fn files(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).ok())).collect()
}

/// Changes one file of the recorded data directory, and checks that the result is refused.
#[track_caller]
fn assert_refused_after(file: &str, reason: &str, edit: impl FnOnce(Backend)) {
    let name = format!("{file} has {reason} {NEWER}");
    // A process that another test is starting may inherit the locks for a moment, so the commands get a copy.
    let edited = unpack(&own_version(), &format!("edited-{file}-{}", reason.replace(' ', "-")));
    let data_dir = unpack(&own_version(), &format!("newer-{file}-{}", reason.replace(' ', "-")));
    edit(Backend::new(Arc::new(DataDir::open(&edited).unwrap().open_disk(file).unwrap())));
    fs::copy(edited.join(file), data_dir.join(file)).unwrap();
    assert_refused(&data_dir, &name);
    [edited, data_dir].iter().for_each(|directory| fs::remove_dir_all(directory).unwrap());
}

/// Commits a transaction. Without `closes`, the file stays as after a crash.
fn commit(backend: Backend, closes: bool, change: impl FnOnce(&WriteTransaction)) {
    let database = Database::builder().create_with_backend(backend).unwrap();
    let mut transaction = database.begin_write().unwrap();
    transaction.set_quick_repair(true);
    change(&transaction);
    transaction.commit().unwrap();
    if !closes {
        std::mem::forget(database);
    }
}

#[test]
fn newer_message_store_is_refused_untouched() {
    // A frame of a backup has the same key and checksum as the format of the store, after four bytes of
    // length.
    let format = frame(&NEWER).split_off(4);
    let change = |transaction: &WriteTransaction| {
        for table in ["documents", "copies"].map(TableDefinition::<((u64, u64), u32), &[u8]>::new) {
            transaction.open_table(table).unwrap().insert(((0, 0), 0), &format[..]).unwrap();
        }
    };
    for closes in [true, false] {
        assert_refused_after("messages", "format", |file| commit(file, closes, change));
    }
}

#[test]
fn newer_raft_store_is_refused_untouched() {
    // The snapshot has no entries and no voters, and one byte of metadata.
    for (key, value, reason) in
        [("format", &[NEWER][..], "format"), ("snapshot", &[0, 0, 0, 0, 0, 1, NEWER], "metadata of version")]
    {
        let change = |transaction: &WriteTransaction| {
            let table = TableDefinition::<&str, &[u8]>::new("state");
            transaction.open_table(table).unwrap().insert(key, value).unwrap();
        };
        assert_refused_after("consensus", reason, |file| commit(file, true, change));
    }
    let append = |transaction: &WriteTransaction| {
        // The entry has its term, leader and index, and then a batch of one byte.
        let entry = [1, 1, 100, 1, 1, NEWER];
        let table = TableDefinition::<u64, &[u8]>::new("entries");
        transaction.open_table(table).unwrap().insert(100, &entry[..]).unwrap();
    };
    assert_refused_after("consensus", "metadata of version", |file| commit(file, false, append));
}

#[test]
fn newer_database_format_is_not_taken_for_damage() {
    for file in ["consensus", "messages"] {
        assert_refused_after(file, "database format", |file| {
            let mut header = [0; 320];
            file.read(0, &mut header).unwrap();
            header[64] = NEWER;
            file.write(0, &header).unwrap();
            file.sync_data().unwrap();
        });
    }
}

#[test]
fn higher_feature_level_is_refused_untouched() {
    let version = own_version();
    let node = start_with(custom_build::next_level(), &version, unpack(&version, "level"));
    wait_until("the level rises", || status(&node)["feature_level"] == FEATURE_LEVEL + 1);
    let (_, data_dir) = node.stop();
    assert_refused(&data_dir, &format!("feature level {}", FEATURE_LEVEL + 1));
    check_messages(&start_with(custom_build::next_level(), &version, data_dir), &version, &[]);
}

#[test]
fn newer_backups_are_refused_before_anything_is_written() {
    let directory = scratch("compatibility-newer-backup");
    let data_dir = directory.join("data");
    let file = directory.join("backup");
    let file = file.to_str().unwrap();
    let reason = ["newer version", &format!("format {NEWER}")];

    let backup = fs::read(own_version().join("node.backup")).unwrap();
    let mut pages = &backup[MAGIC.len()..];
    let mut manifest: Manifest = read_frame(&mut pages).unwrap();
    manifest.metadata.format = NEWER.into();
    for bytes in [
        format!("multibeam backup {NEWER}\nunknown").into_bytes(),
        [MAGIC, &frame(&manifest), pages].concat(),
    ] {
        fs::write(file, bytes).unwrap();
        fails(&["restore", file, "--data-dir", data_dir.to_str().unwrap()], 1, &reason);
        assert!(!data_dir.exists());
    }

    let mut metadata: Value = serde_json::from_str(&read(&own_version().join("metadata.json"))).unwrap();
    metadata["format"] = NEWER.into();
    metadata["unknown"] = true.into();
    fs::write(file, metadata.to_string()).unwrap();
    fails(&["restore", file, "--admin", "127.0.0.1:1"], 1, &reason);
    fs::remove_dir_all(directory).unwrap();
}
