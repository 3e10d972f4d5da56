//! [`ClassFile`]: the topic classes of a configuration, whose missing keys depend on the feature level and on
//! the classes that exist already (F4, U2).

use super::{
    ALL_MESSAGES, Class, FLOOR_MESSAGES, LIVE_PATTERN, OWN_PATTERN, Pattern, RETAIN_BYTES_MAX, Retention,
    WhenFull,
};

/// See the module's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClassFile {
    /// The classes that it gives a new cluster.
    pub classes: Vec<Class>,
    /// What it means at feature level 1, where topics are in memory unless it says otherwise.
    pub at_level_1: Vec<Class>,
    /// The classes that shorten their topics only because it says nothing else.
    pub shortening_by_default: Vec<Pattern>,
    /// The classes that state no retention, and so have that of a wider class.
    pub heirs: Vec<Heir>,
    /// Whether it says anything about classes.
    pub is_stated: bool,
}

/// A class that keeps the retention which its topics would have without it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heir {
    pub pattern: Pattern,
    /// The class that would have its topics.
    pub wider: Pattern,
    /// What it inherits from the catch-all instead, if it exists already and differs from the wider class.
    pub from_catch_all: Retention,
}

impl ClassFile {
    /// A configuration that states every setting of these classes.
    #[must_use]
    pub fn stating(classes: Vec<Class>) -> Self {
        let without_floor = |mut class: Class| {
            class.when_full = WhenFull::Refuse;
            if class.retain.messages == ALL_MESSAGES {
                class.retain.messages = FLOOR_MESSAGES;
                class.retain.bytes = class.retain.bytes.min(RETAIN_BYTES_MAX);
            }
            class
        };
        let at_level_1 = classes.iter().cloned().map(without_floor).collect();
        Self { classes, at_level_1, shortening_by_default: Vec::new(), heirs: Vec::new(), is_stated: true }
    }

    /// The classes that it gives a cluster which has the `present` ones and this feature level.
    #[must_use]
    pub fn wanted(&self, present: &[Class], feature_level: u16) -> Vec<Class> {
        if feature_level < 2 {
            return with_live_class_first(self.at_level_1.clone(), present);
        }
        let keep_floor = |mut class: Class| {
            // Topics that are on disk already were promised more than the default.
            let former = present.iter().find(|former| former.pattern.scope().covers(class.pattern.scope()));
            if self.shortening_by_default.contains(&class.pattern)
                && former.is_some_and(Class::refuses_when_full)
            {
                class.when_full = WhenFull::Refuse;
            }
            class
        };
        let keep_retention = |mut class: Class| {
            // The file may add or remove a class between an heir and the one that it has inherited from.
            let has_inherited = |own: &Class, heir: &Heir| {
                present.iter().any(|other| {
                    let covers = other.pattern != own.pattern
                        && other.pattern.as_str() != ">"
                        && other.pattern.scope().covers(own.pattern.scope());
                    other.retain == own.retain && (covers || other.pattern == heir.wider)
                })
            };
            if let Some(heir) = self.heirs.iter().find(|heir| heir.pattern == class.pattern)
                && present.iter().any(|own| own.pattern == heir.pattern && !has_inherited(own, heir))
            {
                class.retain = heir.from_catch_all;
            }
            class
        };
        with_live_class_first(
            self.classes.iter().cloned().map(keep_floor).map(keep_retention).collect(),
            present,
        )
    }

    /// Whether the `present` classes are what it has meant at feature level 1. An interrupted upgrade may
    /// have changed some of them already.
    pub fn was_in_force(&self, present: &[Class]) -> bool {
        let wanted = self.wanted(present, 2);
        present.len() == self.at_level_1.len()
            && present.iter().zip(&self.at_level_1).all(|(class, former)| {
                class == former || (class.pattern == former.pattern && wanted.contains(class))
            })
    }
}

/// The class of groups and sessions comes before one such as `*.eu.*`, and must not take the topics of the
/// readiness checks with it. Where it has them already, they stay, because moving them would need
/// `--discard`.
fn with_live_class_first(mut classes: Vec<Class>, present: &[Class]) -> Vec<Class> {
    let hidden = |classes: &[Class]| {
        let index_of = |pattern| classes.iter().position(|class| class.pattern.as_str() == pattern);
        index_of(OWN_PATTERN).zip(index_of(LIVE_PATTERN)).filter(|(own, live)| own < live)
    };
    if let Some((own, live)) = hidden(&classes).filter(|_| hidden(present).is_none()) {
        classes[own..=live].rotate_right(1);
    }
    classes
}

impl Class {
    /// The settings that differ in the class `after`: each key of the file, with both values as JSON.
    #[must_use]
    pub fn changed_settings(&self, after: &Self) -> Vec<(&'static str, String, String)> {
        let pairs = self.settings().into_iter().zip(after.settings());
        pairs.filter(|(old, new)| old != new).map(|((key, old), (_, new))| (key, old, new)).collect()
    }

    fn settings(&self) -> [(&'static str, String); 13] {
        let word = |word: &str| format!("\"{word}\"");
        let limit = |number: Option<u64>| number.map_or("null".to_owned(), |number| number.to_string());
        [
            ("burst_seconds", self.retain.burst.as_secs().to_string()),
            ("clients_publish", self.clients_publish.to_string()),
            ("hide_sender", self.hide_sender.to_string()),
            ("min_in_sync", self.min_in_sync.to_string()),
            ("on_connect", self.on_connect.to_string()),
            ("overflow", word(self.overflow.label())),
            ("partitions", self.partitions.to_string()),
            ("replicas", self.replicas.to_string()),
            ("retain_bytes", self.retain.bytes.to_string()),
            ("retain_messages", limit(self.messages_max().map(u64::from))),
            ("retain_seconds", limit(self.retain.age.map(|age| age.as_secs()))),
            ("storage", word(self.storage.label())),
            ("when_full", word(self.when_full.label())),
        ]
    }

    /// The most messages that a topic retains. `None` if only bytes and age limit them.
    #[must_use]
    pub fn messages_max(&self) -> Option<u32> {
        Some(self.retain.messages).filter(|messages| *messages != ALL_MESSAGES)
    }
}

/// The pattern of each class that differs between two lists, with a few words on how it does.
#[must_use]
pub fn differences<'a>(present: &'a [Class], wanted: &'a [Class]) -> Vec<(&'a Pattern, String)> {
    let find = |list: &'a [Class], class: &Class| list.iter().find(|other| other.pattern == class.pattern);
    let mut differences = Vec::new();
    for class in wanted {
        match find(present, class) {
            None => differences.push((&class.pattern, "new".to_owned())),
            Some(existing) if existing != class => {
                let changed = existing.changed_settings(class).into_iter();
                let changed: Vec<_> =
                    changed.map(|(key, old, new)| format!("{key} {old} -> {new}")).collect();
                differences.push((&class.pattern, changed.join(", ")));
            }
            Some(_) => {}
        }
    }
    let removed = present.iter().filter(|class| find(wanted, class).is_none());
    differences.extend(removed.map(|class| (&class.pattern, "removed".to_owned())));
    if differences.is_empty() {
        let moved = present.iter().zip(wanted).filter(|(old, new)| old.pattern != new.pattern);
        differences.extend(moved.map(|(_, class)| (&class.pattern, "in another place".to_owned())));
    }
    differences
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::{ClassSet, catch_all};

    fn class(pattern: &str, messages: u32) -> Class {
        let retain = Retention { messages, ..catch_all().retain };
        Class { pattern: Pattern::new(pattern).unwrap(), retain, ..catch_all() }
    }

    #[test]
    fn class_that_begins_with_a_wildcard_leaves_the_readiness_checks_in_their_class() {
        let listed = ClassSet::new(vec![class("*.eu.*", 7)]).unwrap().configured().to_vec();
        let class_of_probe = |present: &[Class]| {
            let classes = ClassSet::complete(ClassFile::stating(listed.clone()).wanted(present, 2)).unwrap();
            classes.class(classes.partition_of("$.1.live.probe").class).pattern.as_str().to_owned()
        };
        assert_eq!(class_of_probe(ClassSet::default().configured()), LIVE_PATTERN);
        assert_eq!(class_of_probe(&listed), OWN_PATTERN);
    }

    #[test]
    fn heir_keeps_its_retention_when_a_class_is_put_between_it_and_the_wider_one() {
        let classes = vec![class("a.b.c.>", 500), class("a.b.>", 500), class("a.>", 500), class(">", 7)];
        let [pattern, wider] = [0, 1].map(|index| classes[index].pattern.clone());
        let heirs = vec![Heir { pattern, wider, from_catch_all: classes[3].retain }];
        let file = ClassFile { heirs, ..ClassFile::stating(classes) };
        for messages in [500, 7] {
            let present = [class("a.b.c.>", messages), class("a.>", 500), class(">", 7)];
            assert_eq!(file.wanted(&present, 2)[0].retain.messages, messages);
        }
    }
}
