//! Tests of the lists of classes.

mod changes;

use super::*;

#[test]
fn topic_belongs_to_first_matching_class() {
    let classes = ClassSet::default();
    for (topic, pattern, key) in [
        ("alarm.fire", ">", "alarm.fire"),
        ("user.42.msg", "user.{id}.msg", "42"),
        ("user.42.msg.x", ">", "user.42.msg.x"),
        ("device.a7.telem", ">", "device.a7.telem"),
        ("sys.news", ">", "sys.news"),
        ("$notice.config.update", "$notice.>", "$notice.config.update"),
        ("$presence.room.7", "$presence.>", "$presence.room"),
        ("chat.room", ">", "chat.room"),
    ] {
        let (id, found) = classes.class_of(topic);
        assert_eq!((classes.class(id).pattern.as_str(), found), (pattern, key), "{topic}");
    }
}

#[test]
fn probes_stay_in_memory_whichever_classes_are_on_disk() {
    let on_disk =
        |pattern| Class { pattern: Pattern::new(pattern).unwrap(), storage: Storage::Disk, ..catch_all() };
    for configured in [vec![], vec![on_disk(OWN_PATTERN)], vec![on_disk("{tenant}.>"), on_disk(">")]] {
        let classes = ClassSet::with_defaults(configured, built_in_with_disk()).unwrap();
        let is_on_disk = |topic| classes.is_on_disk(classes.class_of(topic).0);
        assert!(!is_on_disk("$.probe1.live.a-0"));
        assert!(is_on_disk("$.group-1.cursor.7"));
        assert!(is_on_disk("user.1.msg"));
        assert_eq!(classes.internal_class(), Some(classes.class_of("$.group-1.cursor.7").0));
    }
}

#[test]
fn partition_has_one_number() {
    let partition = ClassSet::default().partition_of("user.42.msg");
    assert_eq!(PartitionId::from_number(partition.number()), partition);
}

/// These values must never change: a topic that moves to another partition loses its history.
#[test]
fn partition_is_stable() {
    let classes = ClassSet::new(vec![Class { partitions: 16, ..catch_all() }]).unwrap();
    let indexes =
        ["chat.room", "user.42.msg", "news", "größe.x"].map(|topic| classes.partition_of(topic).index);
    assert_eq!(indexes, [0, 108, 15, 0]);
    assert_eq!(stable_hash(b""), 0xefd0_1f60_ba99_2926);
    assert_eq!(stable_hash(b"42"), 0x810b_196a_56ee_3cec);
}

#[test]
fn configured_classes_precede_and_replace_built_in_ones() {
    let everything = Class { partitions: 2, ..catch_all() };
    let chat = Class { pattern: Pattern::new("chat.{room}.>").unwrap(), ..everything.clone() };
    let classes = ClassSet::new(vec![everything, chat]).unwrap();
    let patterns: Vec<_> = classes.iter().map(|(_, class)| class.pattern.as_str().to_owned()).collect();
    assert_eq!(
        patterns,
        [
            "chat.{room}.>",
            "user.{id}.msg",
            "$notice.>",
            "$presence.>",
            "$connections.>",
            LIVE_PATTERN,
            OWN_PATTERN,
            ">"
        ]
    );
    assert_eq!(classes.class_of("chat.7.x.y").1, "7");
    assert_eq!(classes.class(classes.class_of("anything").0).partitions, 2);
}

#[test]
fn invalid_classes_are_rejected() {
    let alarm = Class { pattern: Pattern::new("alarm.*").unwrap(), ..catch_all() };
    let range =
        |what| move |error: ClassError| matches!(error, ClassError::Range { what: w, .. } if w == what);
    let refused = |class: Class| ClassSet::new(vec![class]).unwrap_err();
    assert!(range("partitions")(refused(Class { partitions: 0, ..alarm.clone() })));
    let retain = Retention { messages: 0, ..alarm.retain };
    assert!(range("retain_messages")(refused(Class { retain, ..alarm.clone() })));
    let retain = Retention { bytes: RETAIN_BYTES_MAX + 1, ..alarm.retain };
    assert!(range("retain_bytes")(refused(Class { retain, ..alarm.clone() })));
    let spread = Class { on_connect: true, partitions: 2, ..alarm.clone() };
    let internal = Class { on_connect: true, pattern: Pattern::new(OWN_PATTERN).unwrap(), ..alarm.clone() };
    assert!(matches!(refused(internal), ClassError::OnConnect(_)));
    assert!(matches!(refused(spread), ClassError::OnConnect(_)));
    assert!(matches!(ClassSet::new(vec![alarm.clone(), alarm]), Err(ClassError::Twice(_))));
}

#[test]
fn filter_covers_the_partitions_that_can_have_its_topics() {
    let classes = ClassSet::default();
    for (filter, count) in [
        ("alarm.>", 1),
        ("user.*.msg", 128),
        // `user.42.typing` belongs to the catch-all class.
        ("user.42.>", 1 + 1),
        ("*.42.msg", 1 + 1),
        ("user.>", 128 + 1),
        (">", 128 + 1),
        ("$.a.shard.*", 1),
    ] {
        assert_eq!(classes.partitions_of_filter(filter).count(), count, "{filter}");
    }
    assert!(classes.filter_covers("user.42.>", classes.partition_of("user.42.msg")));
    assert!(!classes.filter_covers("user.42.>", classes.partition_of("user.43.msg")));
}

#[test]
fn own_class_precedes_those_that_would_take_its_topics() {
    let everything = catch_all();
    let tenants = Class { pattern: Pattern::new("{tenant}.>").unwrap(), ..everything.clone() };
    assert!(ClassSet::new(vec![tenants.clone()]).unwrap().internal_class().is_some());
    assert!(ClassSet::complete(vec![tenants, everything]).unwrap().internal_class().is_none());
}

#[test]
fn class_for_topics_of_any_name_leaves_the_built_in_classes_their_topics() {
    let apps = Class { pattern: Pattern::new("{app}.>").unwrap(), ..catch_all() };
    let classes = ClassSet::new(vec![apps]).unwrap();
    let pattern_of = |topic| classes.class(classes.class_of(topic).0).pattern.as_str();
    assert_eq!(
        ["user.1.msg", "$notice.a", "$presence.a.b", "user.1.typing"].map(pattern_of),
        [USER_PATTERN, NOTICE_PATTERN, "$presence.>", "{app}.>"]
    );
}

#[test]
fn partitions_of_a_class_use_as_many_shards_as_possible() {
    for shards in [2, 16, 64] {
        let homes = (0..shards).map(|index| PartitionId { class: ClassId(3), index }.home(shards));
        assert_eq!(homes.collect::<std::collections::BTreeSet<_>>().len(), usize::from(shards));
    }
}
