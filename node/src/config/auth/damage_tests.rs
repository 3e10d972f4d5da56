//! Damages each file and setting of `[auth]` in ordinary ways. A node must then give the intended rights or
//! refuse to start, and never give more (P17). `config/pem.rs` does the same for certificates.

use crate::config::file::tests::parse;
use crate::text::tests::saved;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use multibeam_token::{Action, AuthMethods, Claims, Policy, Revocations, SigningKey, Token, UserLogin};
use proptest::prelude::*;
use proptest::sample::Index;
use std::collections::BTreeSet;

const NOW_S: u64 = 1_800_000_000;
const USERS: [&str; 3] = ["ann", "bob", "eve"];
const TOPICS: [&str; 6] = ["news.a", "home.door", "home.safe", "keys.a", "bob.mail", "shop.a"];
const SECRET: &str = "0123456789abcdef0123456789abcdef";
/// `mosquitto_passwd` has written this for the password `secret`.
const HASH: &str = "$6$hu9SiiNZC+TTU9X9$2N1Jksc4olVJXGrWVfnvKtTJHFzVksXG3gwvuJRVNI4G+lFVMWO3U9KXICiiclkGDoD2s1SJzfskVICCqvZy9w==";

#[derive(Clone, Copy, Debug)]
enum Damage {
    MissingSeparator(Index),
    Encoding(usize),
    Cut(Index),
    SecondEntry(Index),
    MissingFirstLine,
}

fn damage() -> impl Strategy<Value = Damage> {
    prop_oneof![
        4 => any::<Index>().prop_map(Damage::MissingSeparator),
        1 => (0..5_usize).prop_map(Damage::Encoding),
        2 => any::<Index>().prop_map(Damage::Cut),
        1 => any::<Index>().prop_map(Damage::SecondEntry),
        1 => Just(Damage::MissingFirstLine),
    ]
}

impl Damage {
    fn apply(self, text: &str) -> Vec<u8> {
        let mut lines: Vec<_> = text.split_inclusive('\n').collect();
        match self {
            Self::MissingSeparator(at) => {
                let places: Vec<_> = text.match_indices([' ', '\n', ',', ':']).map(|(at, _)| at).collect();
                let at = *at.get(&places);
                return [&text[..at], &text[at + 1..]].concat().into();
            }
            Self::Encoding(at) => return saved(text)[at].clone(),
            Self::Cut(at) => return text[..at.index(text.len())].into(),
            Self::SecondEntry(at) => {
                let at = at.index(lines.len());
                lines.insert(at, lines[at]);
            }
            Self::MissingFirstLine => drop(lines.remove(0)),
        }
        lines.concat().into()
    }
}

/// The key pair with this number: its private key in PEM form, and its public key.
fn key_pair(number: u8) -> (String, Vec<u8>) {
    let prefix = STANDARD.decode("MC4CAQAwBQYDK2VwBCIEIA==").unwrap();
    let private = pem("PRIVATE KEY", &[&prefix[..], &[number; 32]].concat());
    (private.clone(), rcgen::KeyPair::from_pem(&private).unwrap().public_key_raw().to_vec())
}

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
}

/// Everything that some probing clients may do, each as a sentence.
fn rights(policy: &Policy) -> BTreeSet<String> {
    let revoked = Revocations::default();
    let mut clients = vec![("nobody".to_owned(), None)];
    for (number, key) in [SECRET.to_owned(), key_pair(1).0, key_pair(2).0].iter().enumerate() {
        for subject in ["ann", "shop-1"] {
            let claims = serde_json::json!({
                "sub": subject, "iat": NOW_S, "exp": NOW_S + 60, "publish": ["shop.>", "news.>"],
            });
            let claims: Claims = serde_json::from_value(claims).unwrap();
            let token = SigningKey::parse(key.as_bytes()).unwrap().sign(None, &claims);
            let verified = policy.verify(&Token::parse(&token).unwrap(), &revoked, 1000 * NOW_S);
            clients.extend(verified.ok().map(|it| (format!("{subject} with key {number}"), Some(it))));
        }
    }
    for user in USERS {
        let Some(password) = policy.users.passwords().and_then(|all| all.verify(user, b"secret")) else {
            continue;
        };
        let login = UserLogin {
            name: user,
            client_id: "",
            password: Some(password),
            chain: None,
            required: AuthMethods::NONE,
        };
        clients.push((user.to_owned(), Some(policy.log_in(login, &revoked, 1000 * NOW_S).unwrap())));
    }
    let mut rights = BTreeSet::new();
    for (name, authorization) in &clients {
        for (action, topic) in
            [Action::Subscribe, Action::Publish].into_iter().flat_map(|it| TOPICS.map(|topic| (it, topic)))
        {
            if policy.has_right(authorization.as_ref(), action, topic) {
                rights.insert(format!("{name} may {action:?} {topic}"));
            }
        }
    }
    rights
}

/// The rights under a configuration that names these files, or `None` if the node refuses it.
fn load(config: &str, files: &[(&str, &[u8])]) -> Option<BTreeSet<String>> {
    let folder = tempfile::tempdir().unwrap();
    files.iter().for_each(|(name, bytes)| std::fs::write(folder.path().join(name), bytes).unwrap());
    let config = parse(&config.replace("'/", &format!("'{}/", folder.path().display()))).ok()?;
    Some(rights(&config.auth.load().ok()?))
}

/// `load` gives the rights with some version of `text`.
fn check(
    text: &str,
    damage: Damage,
    load: impl Fn(&[u8]) -> Option<BTreeSet<String>>,
) -> Result<(), TestCaseError> {
    let intended = load(text.as_bytes()).unwrap();
    prop_assert!(!intended.is_empty());
    let damaged = damage.apply(text);
    let found = load(&damaged);
    let text = String::from_utf8_lossy(&damaged);
    match (damage, found) {
        (Damage::Encoding(_), found) => prop_assert_eq!(found, Some(intended)),
        (_, None) => {}
        // What is left may be a whole file, which no reader could tell from an intended one.
        (Damage::Cut(_) | Damage::MissingFirstLine, Some(found)) => {
            prop_assert!(found.is_subset(&intended), "{text}")
        }
        (_, Some(found)) => prop_assert_eq!(found, intended, "{}", text),
    }
    Ok(())
}

proptest! {
    #[test]
    fn access_list(damage in damage()) {
        let passwords = USERS.map(|user| format!("{user}:{HASH}\n")).concat();
        let list = "user ann\ntopic deny home/safe\ntopic readwrite home/#\nuser bob\ntopic deny news/a\n\
            topic write bob/mail\nuser eve\npattern deny keys/a\npattern read +/a\n";
        let load = |list: &[u8]| {
            load("auth = { password_file = '/p', acl_file = '/a' }", &[("p", passwords.as_bytes()), ("a", list)])
        };
        // Without its space, `write` begins the name of a topic that nobody has.
        prop_assume!(!damage.apply(list).windows(8).any(|it| matches!(it, b"writebob" | b"writehom")));
        check(list, damage, load)?;
    }

    #[test]
    fn password_file(damage in damage()) {
        let config = "auth = { password_file = '/p', authenticated = 'subscribe news.>' }";
        check(&format!("ann:{HASH}\nbob:{HASH}\n"), damage, |file| load(config, &[("p", file)]))?;
    }

    #[test]
    fn key_file(damage in damage(), form in 0..3_usize, is_limited: bool) {
        let prefix = STANDARD.decode("MCowBQYDK2VwAyEA").unwrap();
        let keys = [1, 2].map(|number| key_pair(number).1);
        let public = keys.each_ref().map(|key| pem("PUBLIC KEY", &[&prefix[..], key].concat())).concat();
        let web = keys.map(|key| format!(r#"{{"kty": "OKP", "crv": "Ed25519", "x": "{}"}}"#, URL_SAFE_NO_PAD.encode(key)));
        let forms = [public, format!("{{\"keys\": [\n{}\n]}}\n", web.join(",\n")), format!("{SECRET}\n")];
        let config = if is_limited {
            "auth.limited_key = [{ file = '/k', topic_prefixes = ['shop.'], subject_prefix = 'shop-' }]"
        } else {
            "auth.keys = ['/k']"
        };
        let load = |file: &[u8]| load(config, &[("k", file)]);
        // A key that is partly there must not be skipped.
        prop_assert!(load(&Damage::MissingFirstLine.apply(&forms[form])).is_none());
        check(&forms[form], damage, load)?;
    }

    #[test]
    fn settings_with_rights(damage in damage()) {
        // Each limit stands before what it limits. A file that has lost a whole later line is just another
        // one.
        let config = "[auth]\nanonymous = 'subscribe news.* shop.*, publish keys.a'\n\
            authenticated = 'publish ${sub}.mail, subscribe home.door'\npassword_file = '/p'\n[[auth.limited_key]]\n\
            topic_prefixes = ['shop.', 'keys.']\nsubject_prefix = 'shop-'\nfile = '/k'\n";
        let passwords = format!("bob:{HASH}\n");
        // With no line of `[auth]` left, the node is an open one on loopback, as without a file.
        prop_assume!(!matches!(damage, Damage::Cut(at) if at.index(config.len()) < 9));
        check(config, damage, |text| {
            let text = crate::text::decode(text).ok()?.replace("\r\n", "\n").replace('\r', "\n");
            load(&text, &[("p", passwords.as_bytes()), ("k", SECRET.as_bytes())])
        })?;
    }
}
