//! The encoding of a [`Class`].
//!
//! JSON has a field for each setting. In the binary form, `when_full` is a further value of the storage, so a
//! class that feature level 1 knows has the same bytes at every level.

use super::{Class, Overflow, Pattern, Retention, Storage, WhenFull};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
enum Keeping {
    Memory,
    Disk,
    DiskThatShortens,
}

#[derive(Serialize, Deserialize)]
struct Binary {
    pattern: Pattern,
    partitions: u16,
    overflow: Overflow,
    keeping: Keeping,
    retain: Retention,
    on_connect: bool,
    clients_publish: bool,
    hide_sender: bool,
    replicas: u8,
    min_in_sync: u8,
}

impl Serialize for Class {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return Self::serialize(self, serializer);
        }
        let Self { partitions, overflow, retain, on_connect, clients_publish, hide_sender, .. } = *self;
        let keeping = match (self.storage, self.when_full) {
            (Storage::Memory, _) => Keeping::Memory,
            (Storage::Disk, WhenFull::Refuse) => Keeping::Disk,
            (Storage::Disk, WhenFull::Shorten) => Keeping::DiskThatShortens,
        };
        let binary = Binary {
            pattern: self.pattern.clone(),
            partitions,
            overflow,
            keeping,
            retain,
            on_connect,
            clients_publish,
            hide_sender,
            replicas: self.replicas,
            min_in_sync: self.min_in_sync,
        };
        binary.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Class {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Self::deserialize(deserializer);
        }
        let binary = Binary::deserialize(deserializer)?;
        let (storage, when_full) = match binary.keeping {
            Keeping::Memory => (Storage::Memory, WhenFull::Refuse),
            Keeping::Disk => (Storage::Disk, WhenFull::Refuse),
            Keeping::DiskThatShortens => (Storage::Disk, WhenFull::Shorten),
        };
        Ok(Self {
            pattern: binary.pattern,
            partitions: binary.partitions,
            overflow: binary.overflow,
            storage,
            when_full,
            retain: binary.retain,
            on_connect: binary.on_connect,
            clients_publish: binary.clients_publish,
            hide_sender: binary.hide_sender,
            replicas: binary.replicas,
            min_in_sync: binary.min_in_sync,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::catch_all;

    #[test]
    fn both_forms_keep_when_full_and_leave_its_default_out() {
        let refusing = Class { storage: Storage::Disk, ..catch_all() };
        let shortening = Class { when_full: WhenFull::Shorten, ..refusing.clone() };
        for class in [&refusing, &shortening] {
            let json = serde_json::to_string(class).unwrap();
            assert_eq!(json.contains(r#""when_full":"shorten""#), class == &shortening);
            assert_eq!(&serde_json::from_str::<Class>(&json).unwrap(), class);
            assert_eq!(&postcard::from_bytes::<Class>(&postcard::to_vec(class).unwrap()).unwrap(), class);
        }
    }
}
