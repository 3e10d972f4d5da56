use super::*;
use crate::class::estimate::TopicSize;
use crate::class::{Retention, catch_all};

fn class(pattern: &str, partitions: u16) -> Class {
    Class { pattern: Pattern::new(pattern).unwrap(), partitions, ..catch_all() }
}

fn on_disk(class: Class) -> Class {
    Class { storage: Storage::Disk, ..class }
}

fn retaining(messages: u32, class: Class) -> Class {
    Class { retain: Retention { messages, ..class.retain }, ..class }
}

fn preview(before: &[Class], after: &[Class]) -> Preview {
    let [before, after] = [before, after].map(|classes| [classes, &[catch_all()]].concat());
    Preview::new(Arc::new(ClassSet::complete(before).unwrap()), after).unwrap()
}

/// Three replicas of these topics, each with its number of messages of 100 bytes.
fn cluster(preview: &Preview, topics: &[(&str, u64)]) -> ClusterEstimate {
    let mut node = NodeEstimate { free_memory_bytes: 1 << 20, ..NodeEstimate::default() };
    for (topic, messages) in topics.iter().copied() {
        let partition = preview.before.partition_of(topic);
        let size = TopicSize { messages, bytes: 100 * messages, is_young: false };
        if let Some((set, amounts)) =
            preview.estimate_request().and_then(|it| it.measure(partition, topic, size))
        {
            node.estimate.add_stored(partition, set, amounts);
        }
    }
    let nodes = ["node a", "node b", "node c"].map(|name| (name.to_owned(), node.clone())).into();
    ClusterEstimate { nodes, ..ClusterEstimate::default() }
}

fn assess(preview: &Preview, topics: &[(&str, u64)]) -> Assessment {
    preview.assess(&cluster(preview, topics), &[])
}

#[test]
fn new_key_counts_only_the_topics_that_move_and_each_replica_once() {
    let preview = preview(&[], &[class("device.{id}.>", 16)]);
    let assessment = assess(&preview, &[("device.1.state", 500), ("device.2", 524), ("chat.1", 7)]);
    assert_eq!(assessment.refusals, [""; 0]);
    assert_eq!(
        assessment.to_string(),
        "\nMove device.>\n  from   > (1 partition in memory)\n  to     device.{id}.> (16 partitions in \
         memory)\n  copy   about 100.0 KiB on each replica: 1024 messages in 2 topics, and 0 last values\n  \
         order  Topics stay in one order only if they have the same {id}. They are no longer ordered \
         with the other topics of >.\n"
    );
}

#[test]
fn higher_retention_needs_no_estimate() {
    let preview = preview(&[class("a.>", 1)], &[retaining(5000, class("a.>", 1))]);
    assert_eq!((preview.estimate_request(), preview.plan()), (None, None));
    assert_eq!(assess(&preview, &[]), Assessment::default());
}

#[test]
fn partitions_that_differ_from_the_file_are_explained() {
    let notes = |count| assess(&preview(&[class("a.{k}", 16)], &[class("a.{k}", count)]), &[]).notes;
    assert!(notes(24)[0].starts_with("Class a.{k} has 32 partitions instead of 24"));
    assert!(notes(8)[0].starts_with("Class a.{k} has 16 partitions instead of 8"));
    assert!(notes(32).iter().all(|note| !note.contains("instead of")));
}

#[test]
fn many_partitions_are_explained_by_the_limits_of_filters() {
    let notes = |count| assess(&preview(&[], &[class("device.{id}.>", count)]), &[]).notes;
    assert_eq!(notes(16), [""; 0]);
    assert_eq!(
        notes(64),
        ["A filter with a wildcard in place of {id} will read all 64 partitions of device.{id}.>. A \
          persistent MQTT session can hold about 17 filters of this kind with QoS 1 or 2, and any connection \
          about 1024."]
    );
    assert!(!notes(256)[0].contains("server-sent events"));
}

#[test]
fn move_to_disk_separates_no_topics() {
    let separates = |after| assess(&preview(&[class("a.{k}", 4)], &[after]), &[]).moves[0].separates_topics;
    assert!(!separates(on_disk(class("a.{k}", 4))));
    assert!(separates(class("a.{k}", 8)));
}

#[test]
fn merge_is_refused_only_if_its_topics_have_stored_data() {
    let inboxes = class("user.{id}.msg", 4);
    let users = class("user.{id}.>", 16);
    let preview = preview(std::slice::from_ref(&inboxes), &[users.clone(), inboxes.clone()]);
    assert_eq!(assess(&preview, &[("chat.1", 5)]).refusals, [""; 0]);

    let mut cluster = cluster(&preview, &[("user.1.msg", 5), ("user.1.state", 2)]);
    cluster.groups = ["user.*.msg", "chat.>", "not..valid"].map(SmolStr::new).into();
    let refusals = preview.assess(&cluster, &[inboxes.pattern]).refusals;
    assert_eq!(
        refusals,
        ["class user.{id}.> would merge partitions, which deletes 7 messages and 0 last values, and \
          affects 0 MQTT sessions and 1 consumer group; list the class user.{id}.msg before it, omit its \
          key, or allow that with --discard 'user.{id}.>'"]
    );
    let allowed = preview.assess(&cluster, &[users.pattern]);
    assert_eq!((allowed.refusals.len(), allowed.losses[0].messages), (0, 7));
}

#[test]
fn move_from_disk_to_memory_is_a_loss() {
    let preview = preview(&[on_disk(class("a.>", 1))], &[class("a.>", 1)]);
    assert!(assess(&preview, &[("a.1", 1)]).refusals[0].contains("would move from disk to memory"));
}

#[test]
fn removed_class_on_disk_needs_discard_only_for_messages_beyond_the_new_limits() {
    let preview = preview(&[retaining(5000, on_disk(class("a.>", 1)))], &[]);
    let within = assess(&preview, &[("a.1", 1000)]);
    assert_eq!(within.refusals, [""; 0]);
    assert!(within.notes[0].contains("stay in their 1 partition on disk"), "{within:?}");
    assert!(assess(&preview, &[("a.1", 1200)]).refusals[0].contains("up to 200 messages"));

    let unanswered = ClusterEstimate { silent: vec!["node a".to_owned()], ..ClusterEstimate::default() };
    assert_eq!(preview.assess(&unanswered, &[]).refusals.len(), 1);
}

#[test]
fn each_way_to_lower_the_retention_needs_discard() {
    for storage in [Storage::Disk, Storage::Memory] {
        let jobs = |pattern, messages| Class { storage, ..retaining(messages, class(pattern, 1)) };
        let before = [jobs("job.>", 5000)];
        for (after, named) in [
            (vec![jobs("job.>", 1000)], "job.>"),
            (vec![jobs("job.eu.*", 1000), jobs("job.>", 5000)], "job.eu.*"),
            (vec![], "job.>"),
        ] {
            let preview = preview(&before, &after);
            assert_eq!(assess(&preview, &[("job.eu.1", 1000)]).refusals, [""; 0]);
            let cluster = cluster(&preview, &[("job.eu.1", 1002)]);
            let refusals = preview.assess(&cluster, &[]).refusals.concat();
            assert!(
                refusals.contains("up to 2 messages") && refusals.ends_with(&format!("'{named}'")),
                "{refusals}"
            );
            assert_eq!(preview.assess(&cluster, &[Pattern::new(named).unwrap()]).refusals, [""; 0]);
        }
    }
}

#[test]
fn node_without_capacity_for_the_copies_refuses_the_change_with_figures() {
    let refusals = |class: Class, free_memory_bytes, free_disk_bytes| {
        let preview = preview(&[], &[class]);
        let mut cluster = cluster(&preview, &[("a.1", 1000)]);
        cluster.nodes[1].1.free_memory_bytes = free_memory_bytes;
        cluster.nodes[1].1.free_disk_bytes = free_disk_bytes;
        preview.assess(&cluster, &[]).refusals.concat()
    };
    assert!(refusals(class("a.>", 1), 1024, None).starts_with("node b needs 98.0 KiB of memory"));
    assert!(refusals(on_disk(class("a.>", 1)), 0, Some(1024)).starts_with("node b needs 97.7 KiB of disk"));
    assert_eq!(refusals(class("a.>", 1), 1 << 20, Some(0)), "");
}
