//! Backups of a replica that keeps changing.

use super::{GENERATION, KEEP_ALL, Node, PARTITION};
use multibeam_model::class::Retention;
use multibeam_model::store::Change;
use multibeam_store::backup::{Cursor, Section};
use multibeam_wire::{Offset, Position};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const TOPICS: usize = 12;

impl Node {
    pub(super) fn first_page(&self) -> Cursor {
        Cursor::first(PARTITION, Position::new(GENERATION.0, self.acknowledged.len() as u64), 0)
    }

    /// Replaces the value and the only message of each topic. They take two pages each.
    fn replace_all(&mut self) {
        let mut entries: Vec<_> = (0..TOPICS).map(|topic| self.entry(&format!("state.{topic}"))).collect();
        for entry in entries.iter_mut().map(Arc::make_mut) {
            entry.body = vec![1; 200_000].into();
            entry.properties.is_last_value = true;
        }
        self.acknowledged.extend(entries.iter().cloned());
        self.write(vec![Change::Append(entries), Change::Commit(Offset(self.acknowledged.len() as u64))])
            .unwrap();
        (0..3).for_each(|_| self.wait(Duration::from_secs(10)).unwrap());
    }
}

#[test]
fn backup_ends_with_a_value_and_a_message_of_each_topic_although_publishers_outrun_it() {
    let mut node = Node::new(Retention { messages: 1, ..KEEP_ALL });
    node.settings.compactions.step_bytes = 64 << 20;
    node.start().unwrap();
    node.replace_all();
    let mut chunks = Vec::new();
    let mut next = Some(node.first_page());
    for _ in 0..6 {
        let Some(cursor) = &next else { break };
        let page = node.store().export(cursor).unwrap();
        chunks.extend(page.chunks);
        next = page.next;
        node.replace_all();
    }
    assert_eq!(next, None);
    assert_eq!(chunks.iter().map(|chunk| chunk.values.len()).sum::<usize>(), TOPICS);
    let topics: BTreeSet<_> =
        chunks.iter().flat_map(|chunk| &chunk.retained).map(|retained| &retained.entry.topic).collect();
    assert_eq!(topics.len(), TOPICS);
    assert!(node.store().metrics().message_bytes < 5_000_000, "the sweeps have not gone on");
}

#[test]
fn backup_that_has_stalled_beyond_the_pause_of_compactions_gets_the_newer_messages() {
    let mut node = Node::new(Retention { messages: 1, ..KEEP_ALL });
    node.settings.compactions.step_bytes = 64 << 20;
    node.start().unwrap();
    node.replace_all();
    let mut cursor = node.first_page();
    while !matches!(cursor.section, Section::Messages { .. }) {
        cursor = node.store().export(&cursor).unwrap().next.unwrap();
    }
    (0..6).for_each(|_| node.replace_all());
    let mut messages = 0;
    let mut next = Some(cursor);
    while let Some(cursor) = next {
        let page = node.store().export(&cursor).unwrap();
        messages += page.chunks.iter().map(|chunk| chunk.retained.len()).sum::<usize>();
        next = page.next;
    }
    assert_eq!(messages, TOPICS);
}
