use super::super::file::tests::parse;
use super::*;

fn classes(text: &str) -> Vec<Class> {
    let config = parse(text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    config.shard.classes.configured().to_vec()
}

fn built_in() -> Vec<Class> {
    default_classes().1.classes
}

/// The storage, `when_full` and `retain_messages` that a file gives a class.
fn keeping(text: &str, pattern: &str) -> (Storage, WhenFull, Option<u32>) {
    let class = classes(text).into_iter().find(|class| class.pattern.as_str() == pattern).unwrap();
    (class.storage, class.when_full, class.messages_max())
}

#[test]
fn new_class_without_retention_keeps_that_of_its_topics_and_an_existing_one_its_own() {
    let file = |text: &str| parse(text).unwrap().class_file();
    let jobs = "[[class]]\npattern = 'job.>'\nretain_messages = 7\n";
    let both = file(&format!("[[class]]\npattern = 'job.eu.{{id}}'\n{jobs}"));
    let kept = |present: &[Class]| both.wanted(present, 2)[0].messages_max();
    assert_eq!([kept(&[]), kept(&file(jobs).classes), kept(&both.classes)], [Some(7); 3]);
    assert_eq!(kept(&both.at_level_1), None);
    assert_eq!(kept(&both.wanted(&both.at_level_1, 2)), None);
}

#[test]
fn topics_of_applications_are_on_disk_unless_the_file_says_otherwise() {
    use Storage::{Disk, Memory};
    use WhenFull::{Refuse, Shorten};
    let table = |keys: &str| format!("[[class]]\npattern = 'a'\n{keys}\n");
    for (text, pattern, expected) in [
        (String::new(), ">", (Disk, Shorten, None)),
        (String::new(), "$notice.>", (Disk, Shorten, None)),
        (String::new(), "user.{id}.msg", (Disk, Refuse, None)),
        (String::new(), "$.{key}.>", (Disk, Refuse, Some(1))),
        (String::new(), "$presence.>", (Memory, Refuse, Some(256))),
        ("storage = 'disk'".to_owned(), ">", (Disk, Refuse, None)),
        ("storage = 'memory'".to_owned(), ">", (Memory, Refuse, Some(1000))),
        (table(""), "a", (Disk, Shorten, None)),
        (table("storage = 'memory'"), "a", (Memory, Refuse, Some(1000))),
        (table("storage = 'disk'"), "a", (Disk, Refuse, None)),
        (table("storage = 'disk'\nwhen_full = 'shorten'"), "a", (Disk, Shorten, None)),
        (table("retain_bytes = 500"), "a", (Disk, Shorten, Some(1000))),
        (table("overflow = 'conflate'"), "a", (Disk, Shorten, Some(1000))),
        (
            table("[[class]]\npattern = '>'\nwhen_full = 'refuse'\nretain_messages = 7"),
            "a",
            (Disk, Refuse, Some(7)),
        ),
    ] {
        assert_eq!(keeping(&text, pattern), expected, "{pattern} in {text}");
    }
    let error = parse(&table("storage = 'memory'\nwhen_full = 'shorten'")).unwrap_err();
    assert!(error.contains("line 4") && error.contains("only for classes on disk"), "{error}");
}

#[test]
fn file_keeps_its_former_meaning_at_feature_level_1() {
    assert_eq!(parse("").unwrap().class_file().at_level_1, multibeam_model::class::built_in_with_disk());
    let only_for_disks = parse("[[class]]\npattern = 'a'\nretain_messages = 1000000").unwrap().class_file();
    assert!(!only_for_disks.at_level_1.iter().any(Class::needs_level_2));
}

#[test]
fn time_for_bursts_is_inherited_unless_the_class_conflates() {
    let text = "[[class]]\npattern = 'a.*'\n[[class]]\npattern = 'b.*'\noverflow = 'conflate'\n\
                [[class]]\npattern = '>'\nburst_seconds = 7\n";
    let found = classes(text);
    assert_eq!([found[0].retain.burst, found[1].retain.burst], [Duration::from_secs(7), Duration::ZERO]);
}

#[test]
fn all_keys_of_a_class_are_applied() {
    let text = "[[class]]\npattern = 'chat.{room}.>'\npartitions = 3\noverflow = 'disconnect'\n\
                retain_messages = 4\nretain_bytes = 5\nretain_seconds = 6\nburst_seconds = 7\non_connect = \
                false\nclients_publish = false\n\
                hide_sender = true\nreplicas = 5\nmin_in_sync = 4\n\
                [[class]]\npattern = '$notice.>'\non_connect = false\n\
                [[class]]\npattern = 'news'\npartitions = 1\noverflow = 'conflate'\n\
                on_connect = true\n";
    let found = classes(text);
    let retain =
        Retention { messages: 4, bytes: 5, age: Some(Duration::from_secs(6)), burst: Duration::from_secs(7) };
    let chat = Class {
        pattern: Pattern::new("chat.{room}.>").unwrap(),
        partitions: 3,
        overflow: Overflow::Disconnect,
        retain,
        on_connect: false,
        clients_publish: false,
        hide_sender: true,
        storage: Storage::Disk,
        when_full: WhenFull::Shorten,
        replicas: 5,
        min_in_sync: 4,
    };
    assert_eq!(found[0], chat);
    assert_eq!((found[1].on_connect, found[2].on_connect), (false, true));
    assert_eq!(found[2].overflow, Overflow::Conflate);
}

#[test]
fn missing_keys_are_taken_from_the_built_in_class_of_the_same_pattern() {
    for class in built_in() {
        let text = format!("[[class]]\npattern = '{}'\n", class.pattern);
        let found = classes(&text).into_iter().find(|found| found.pattern == class.pattern).unwrap();
        assert_eq!(found, class);
    }
}

#[test]
fn missing_keys_of_a_new_pattern_are_taken_from_the_catch_all() {
    let found = classes("[[class]]\npattern = 'a.*'\nretain_messages = 7\n").remove(0);
    assert_eq!(found.retain, Retention { messages: 7, ..catch_all().retain });
    // A redefined catch-all counts even if it stands further down.
    let text = "[[class]]\npattern = 'a.*'\nretain_bytes = 8\n[[class]]\npattern = \
        'b.*'\nretain_seconds = 'none'\n\
                [[class]]\npattern = '>'\noverflow = 'conflate'\nretain_seconds = 9\n\
                on_connect = true\n[[class]]\npattern = '$notice.>'\non_connect = false";
    let found = classes(text);
    assert_eq!((found[0].overflow, found[0].on_connect), (Overflow::Conflate, false));
    assert_eq!([found[0].retain.age, found[1].retain.age], [Some(Duration::from_secs(9)), None]);
}

#[test]
fn number_of_partitions_depends_on_the_key_and_is_not_inherited() {
    let found = classes(
        "[[class]]\npattern = 'a.*'\n[[class]]\npattern = 'b.{id}'\n[[class]]\npattern = '>'\npartitions = 5",
    );
    assert_eq!([found[0].partitions, found[1].partitions], [1, 16]);
}

#[test]
fn one_line_puts_all_classes_of_the_application_on_disk() {
    let found = classes("storage = 'disk'\n[[class]]\npattern = 'a.*'");
    let in_memory = found.iter().filter(|class| class.storage == Storage::Memory);
    let patterns: Vec<_> = in_memory.map(|class| class.pattern.as_str()).collect();
    assert_eq!(patterns, ["$presence.>", "$connections.>", multibeam_model::class::LIVE_PATTERN]);
}

#[test]
fn inboxes_retain_what_the_catch_all_does() {
    let found = classes("[[class]]\npattern = '>'\nretain_messages = 5000");
    assert_eq!((found[0].pattern.as_str(), found[0].retain.messages), ("user.{id}.msg", 5000));
}

#[test]
fn errors_in_a_class_name_line_key_and_remedy() {
    let one = |lines: &str| format!("shards = 2\n[[class]]\npattern = 'a.*'\n{lines}");
    let two = |first: &str, second: &str| {
        format!("[[class]]\npattern = '{first}'\n\n[[class]]\npartitions = 1\npattern = '{second}'\n")
    };
    let on_connect = "on_connect = true\n[[class]]\npattern = '$notice.>'";
    for (text, parts) in [
        (one("partitions = 0"), &["line 4", "a.*: partitions must be from 1 to 1024"][..]),
        (one("\npartitions = 70000"), &["line 5", "a.*: partitions must be from 1 to 1024"]),
        (one("partitions = -1"), &["line 4", "partitions"]),
        (
            one("storage = 'memory'\nretain_messages = 65537"),
            &["line 5", "a.*: retain_messages must be from 1 to 65536"],
        ),
        (
            one("storage = 'memory'\nretain_bytes = 99999999999"),
            &["line 5", "a.*: retain_bytes must be", "67108864"],
        ),
        (one("retain_seconds = 0"), &["line 4", "a.*: retain_seconds", "1 to 31536000", "\"none\""]),
        (one("overflow = 'drop'"), &["line 4", "`drop`", "`gap`", "`conflate`", "`disconnect`"]),
        (one("on_connect = true\npartitions = 2"), &["line 4", "a.*", "partitions = 1"]),
        (one(&format!("partitions = 1\n{on_connect}")), &["line 7", "$notice.>", "on_connect = false"]),
        (one("retain = 5"), &["line 4", "`retain`", "`retain_messages`"]),
        ("[[class]]\npartitions = 5".to_owned(), &["line 1", "`pattern`"]),
        ("[class]\npattern = 'a'".to_owned(), &["line 1", "[[class]]"]),
        (two("a.{id}", "a.{id}"), &["line 6", "the pattern a.{id}", "line 2", "remove one"]),
        (two("a.>", "a.{id}"), &["line 6", "a.{id}", "a.> in line 2", "before it"]),
        (two("a", "a.x{id}"), &["line 6", "\"a.x{id}\"", "whole segment"]),
        (two("a", "a..b"), &["line 6", "\"a..b\"", "empty segment"]),
        (two("{a}.{b}", "x"), &["line 2", "more than one key"]),
    ] {
        let error = parse(&text).expect_err(&text);
        assert!(!error.contains('\n'), "{error}");
        for part in ["node.toml, "].iter().chain(parts) {
            assert!(error.contains(part), "{part:?} is not in {error:?}\n{text}");
        }
    }
}

#[test]
fn too_many_classes_are_rejected() {
    let tables = |count: usize| {
        (0..count).map(|number| format!("[[class]]\npattern = 'n{number}'\n")).collect::<String>()
    };
    let most = multibeam_model::class::CLASSES_MAX - built_in().len();
    assert_eq!(classes(&tables(most)).len(), multibeam_model::class::CLASSES_MAX);
    let error = parse(&tables(most + 1)).unwrap_err();
    assert!(error.contains("line 116: there are more than 64 topic classes"), "{error}");
}

#[test]
fn all_keys_of_a_class_are_documented() {
    let error = parse("[[class]]\nnone = 1").unwrap_err();
    let keys: Vec<String> = class_settings().iter().map(|setting| format!("`{}`", setting.key)).collect();
    assert!(error.ends_with(&format!("expected one of {}", keys.join(", "))), "{error}");
}
