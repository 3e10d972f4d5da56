//! A line of a script, or an output in the same form: words, then fields `name=value`.

use multibeam_wire::Position;
use std::fmt::{Debug, Display};
use std::str::FromStr;
use std::time::Duration;

#[derive(Clone, Debug, Default)]
pub(super) struct Line {
    words: Vec<String>,
    pub(super) fields: Vec<(String, String)>,
}

impl Line {
    pub(super) fn parse(text: &str) -> Self {
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        let mut line = Self::default();
        for word in text.split_whitespace() {
            match (word.split_once('=').filter(|(name, _)| is_name(name)), line.fields.last_mut()) {
                (Some((name, value)), _) => line.fields.push((name.to_owned(), value.to_owned())),
                (None, Some((_, value))) => *value = format!("{value} {word}"),
                (None, None) => line.words.push(word.to_owned()),
            }
        }
        for (_, value) in &mut line.fields {
            *value = value.trim_matches('"').to_owned();
        }
        line
    }

    pub(super) fn with(self, name: &str, value: impl Display) -> Self {
        self.with_each(name, [value])
    }

    pub(super) fn with_each(mut self, name: &str, values: impl IntoIterator<Item = impl Display>) -> Self {
        self.fields.extend(values.into_iter().map(|value| (name.to_owned(), value.to_string())));
        self
    }

    pub(super) fn with_flag(self, name: &str, flag: bool) -> Self {
        self.with(name, if flag { "yes" } else { "no" })
    }

    pub(super) fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }

    /// The line without its first words.
    pub(super) fn skip(&self, words: usize) -> Self {
        Self { words: self.words[words..].to_vec(), fields: self.fields.clone() }
    }

    /// Splits the fields into groups that each begin with the field `name`.
    pub(super) fn groups(&self, name: &str) -> impl Iterator<Item = Self> {
        let groups = self.fields.chunk_by(move |_, (next, _)| next != name);
        groups
            .filter(move |fields| fields[0].0 == name)
            .map(|fields| Self { words: Vec::new(), fields: fields.to_vec() })
    }

    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        self.fields.iter().filter(|(it, _)| it == name).map(|(_, value)| value.as_str()).collect()
    }

    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.all(name).first().copied()
    }

    pub(super) fn number<T: FromStr<Err: Debug>>(&self, name: &str) -> T {
        self.field(name).unwrap_or_else(|| panic!("field {name} is missing")).parse().unwrap()
    }

    pub(super) fn number_or<T: FromStr<Err: Debug>>(&self, name: &str, default: T) -> T {
        self.field(name).map_or(default, |value| value.parse().unwrap())
    }

    pub(super) fn millis(&self, name: &str) -> Option<Duration> {
        self.field(name).map(|ms| Duration::from_millis(ms.parse().unwrap()))
    }

    pub(super) fn flag_or(&self, name: &str, default: bool) -> bool {
        self.field(name).map_or(default, |value| value == "yes")
    }

    pub(super) fn position(&self, name: &str) -> Option<Position> {
        let (generation, offset) = self.field(name)?.split_once(':').unwrap();
        Some(Position::new(generation.parse().unwrap(), offset.parse().unwrap()))
    }

    pub(super) fn body(&self) -> Vec<u8> {
        self.field("body").map_or_else(|| vec![b'x'; self.number_or("size", 0)], Vec::from)
    }

    pub(super) fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.all("header").into_iter().map(|header| header.split_once(':').unwrap())
    }

    pub(super) fn with_headers<'a>(self, headers: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        self.with_each("header", headers.map(|(name, value)| format!("{name}:{value}")))
    }

    /// Compares the words, and the fields that this line names.
    pub(super) fn assert_matches(&self, actual: &Self) {
        assert_eq!(self.words, actual.words, "got {actual:?}");
        for (name, _) in &self.fields {
            let expected: Vec<_> = self.all(name).into_iter().filter(|value| *value != "-").collect();
            assert_eq!(expected, actual.all(name), "field {name} of {actual:?}");
        }
    }
}
