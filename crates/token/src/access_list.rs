//! [`AccessList`]: the rights of users, in the format of mosquitto's `acl_file`.
//!
//! ```text
//! user ann                      the following lines with `topic` are for this user
//! topic read sensors/#          `read`, `write` or `readwrite`, which is the default
//! pattern write devices/%u/#    for all users; %u is the user name, and %c the client id
//! ```

use crate::claims::Claims;
use crate::passwords::{LineError, lines};
use crate::rights::Filters;
use multibeam_wire::mqtt::names;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct AccessList {
    of_users: BTreeMap<String, Vec<Rule>>,
    patterns: Vec<Rule>,
}

#[derive(Clone, Debug)]
struct Rule {
    may_read: bool,
    may_write: bool,
    /// As MQTT writes it.
    filter: String,
}

impl AccessList {
    /// The list that gives every user all topics.
    #[must_use]
    pub fn of_all_topics() -> Self {
        Self {
            patterns: vec![Rule { may_read: true, may_write: true, filter: "#".to_owned() }],
            ..Self::default()
        }
    }

    /// # Errors
    /// The first line that is not valid, or has a rule that a node can't follow.
    pub fn parse(text: &str) -> Result<Self, LineError> {
        let mut list = Self::default();
        let mut user = None;
        for (line, text) in lines(text) {
            let error = |detail: &str| LineError { line, detail: detail.to_owned() };
            let (keyword, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
            let rule = || Rule::parse(rest.trim_start()).map_err(|detail| error(&detail));
            match (keyword, user) {
                ("user", _) => user = Some(rest.trim_start()),
                ("pattern", _) => list.patterns.push(rule()?),
                ("topic", Some(user)) => list.of_users.entry(user.to_owned()).or_default().push(rule()?),
                ("topic", None) => {
                    return Err(error(
                        "this rule is for clients without a name; move it to the setting auth.anonymous",
                    ));
                }
                _ => return Err(error("expected a line that begins with user, topic or pattern")),
            }
        }
        Ok(list)
    }

    /// The claims for a user who has logged in with a client id.
    #[must_use]
    pub fn claims(&self, user: &str, client_id: &str) -> Claims {
        // A name must not add levels or wildcards to a pattern.
        let may_expand = |filter: &str, mark: &str, name: &str| {
            !(filter.contains(mark) && (name.is_empty() || name.contains(['+', '#', '/', '%'])))
        };
        let patterns = self
            .patterns
            .iter()
            .filter(|rule| may_expand(&rule.filter, "%u", user) && may_expand(&rule.filter, "%c", client_id));
        let patterns = patterns.map(|rule| (rule, rule.filter.replace("%u", user).replace("%c", client_id)));
        let own = self.of_users.get(user).into_iter().flatten().map(|rule| (rule, rule.filter.clone()));
        let mut claims = Claims { sub: user.to_owned(), exp: u32::MAX.into(), ..Claims::default() };
        for (rule, filter) in own.chain(patterns) {
            let natives = native_filters(&filter);
            // A name that begins with `$` must not reach the topics of the node.
            if !filter.starts_with('$') || rule.filter.starts_with('$') {
                claims.subscribe.extend(natives.iter().filter(|_| rule.may_read).cloned());
                claims.publish.extend(natives.into_iter().filter(|_| rule.may_write));
            }
        }
        // Shared subscriptions need no right of their own in mosquitto.
        claims.subscribe.extend((!claims.subscribe.is_empty()).then(|| "$group.*".to_owned()));
        claims
    }

    /// Checks that the rights of a user fit into a token.
    ///
    /// # Errors
    /// They have too many filters.
    pub fn check_user(&self, user: &str) -> Result<(), String> {
        let Claims { publish, subscribe, .. } = self.claims(user, "client");
        let check = |filters: &[String]| Filters::new(filters.iter().map(String::as_str), Some(user));
        check(&publish).and(check(&subscribe)).map(drop).map_err(|error| format!("user {user}: {error}"))
    }
}

impl Rule {
    fn parse(text: &str) -> Result<Self, String> {
        let (access, filter) = text.split_once(char::is_whitespace).unwrap_or(("readwrite", text));
        let (may_read, may_write) = match access {
            "read" => (true, false),
            "write" => (false, true),
            "readwrite" => (true, true),
            "deny" => {
                return Err("deny is not supported; list the topics that are allowed instead".to_owned());
            }
            _ => return Err(format!("{access:?} is not an access type; expected read, write or readwrite")),
        };
        let filter = filter.trim_start().to_owned();
        Filters::new(native_filters(&filter).iter().map(String::as_str), None)
            .map_err(|error| error.to_string())?;
        Ok(Self { may_read, may_write, filter })
    }
}

/// The native filters for one of MQTT. `a/#` also matches `a`.
fn native_filters(filter: &str) -> Vec<String> {
    let mut native = String::new();
    names::to_native(filter, &mut native);
    let parent = native.strip_suffix(".>").map(str::to_owned);
    std::iter::once(native).chain(parent).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str =
        "pattern write devices/%u/%c\nuser ann\ntopic read news/#\ntopic chat/+\nuser bob\ntopic other";

    #[test]
    fn user_gets_its_own_rules_and_the_patterns() {
        let claims = AccessList::parse(FILE).unwrap().claims("ann", "phone");
        assert_eq!(claims.subscribe, ["news.>", "news", "chat.*", "$group.*"]);
        assert_eq!(claims.publish, ["chat.*", "devices.ann.phone"]);
    }

    #[test]
    fn client_id_cannot_widen_a_pattern() {
        let list = AccessList::parse("pattern %c/#").unwrap();
        for client_id in ["+", "#", "a/b", "$connections", ""] {
            assert_eq!(list.claims("ann", client_id).subscribe, [""; 0], "{client_id}");
        }
    }

    #[test]
    fn rule_that_would_be_ignored_is_an_error() {
        for text in ["topic a", "user ann\ntopic deny a", "user ann\ntopic reed a", "group a"] {
            assert!(AccessList::parse(text).is_err(), "{text}");
        }
    }
}
