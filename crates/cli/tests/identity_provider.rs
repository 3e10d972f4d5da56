//! Tokens of an identity provider, whose keys a node fetches from a URL.

use crate::command_line::{PROGRAM, fails, scratch, wait_until};
use crate::http_api::{ask, token};
use crate::node_process::NodeProcess;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{KeyPair, PKCS_ED25519};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, Mutex};

/// A web server that answers each request with the same document.
pub(crate) struct Provider {
    pub(crate) url: String,
    /// The document, which is null during an outage, and the number of requests since it was set.
    state: Arc<Mutex<(Value, usize)>>,
}

impl Provider {
    pub(crate) fn start(document: Value) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/jwks.json", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new((document, 0)));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                let (document, requests) = &mut *shared.lock().unwrap();
                let status = if document.is_null() { "503 Service Unavailable" } else { "200 OK" };
                let _ = write!(stream, "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{document}");
                *requests += 1;
            }
        });
        Self { url, state }
    }

    fn serve(&self, document: Value) {
        *self.state.lock().unwrap() = (document, 0);
    }

    fn settings(&self) -> String {
        format!("[auth]\njwks_url = '{}'\nauthenticated = 'subscribe user.${{sub}}.msg'\n", self.url)
    }
}

/// A key set with one new key, and a token that is signed with it and claims all topics.
pub(crate) fn new_key(kid: &str) -> (Value, String) {
    let pair = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let file = scratch(kid).join("key.pem");
    std::fs::write(&file, pair.serialize_pem()).unwrap();
    let key = json!({
        "kty": "OKP",
        "crv": "Ed25519",
        "kid": kid,
        "x": URL_SAFE_NO_PAD.encode(pair.public_key_raw()),
    });
    (json!({ "keys": [key] }), token(&file, &["ann@example.org", "--kid", kid, "--subscribe", ">"]))
}

fn read_inbox(node: &NodeProcess, token: &str) -> u16 {
    ask(node, "/v1/history?topic=user.ann@example~2Eorg.msg", token, &[]).0
}

#[test]
fn keys_follow_the_provider_and_survive_its_outage_and_a_restart() {
    let [(old_keys, old), (new_keys, new), (_, unknown)] =
        ["jwks-old", "jwks-new", "jwks-unknown"].map(new_key);
    let provider = Provider::start(old_keys);
    let node = NodeProcess::start(Command::new(PROGRAM), &provider.settings());
    assert_eq!([read_inbox(&node, &old), read_inbox(&node, &new)], [200, 503]);
    assert_eq!(ask(&node, "/v1/history?topic=user.bob.msg", &old, &[]).0, 403);

    provider.serve(new_keys);
    wait_until("the new key is accepted", || read_inbox(&node, &new) == 200);
    // The refusal is final only once the token is too old to be ahead of the node.
    assert!(matches!(read_inbox(&node, &old), 401 | 503));

    provider.serve(Value::Null);
    wait_until("the node asks in vain", || {
        read_inbox(&node, &unknown) != 200 && provider.state.lock().unwrap().1 > 0
    });
    assert_eq!(read_inbox(&node, &new), 200);
    let node = NodeProcess::start_in(Command::new(PROGRAM), &provider.settings(), node.kill());
    wait_until("the cached key is accepted", || read_inbox(&node, &new) == 200);
}

#[test]
fn rights_in_the_tokens_of_the_provider_count_only_if_the_settings_say_so() {
    let (keys, token) = new_key("jwks-rights");
    let provider = Provider::start(keys);
    for (setting, status) in [("", 403), ("jwks_grants_rights = true", 200)] {
        let node = NodeProcess::start(Command::new(PROGRAM), &(provider.settings() + setting));
        assert_eq!(ask(&node, "/v1/history?topic=news", &token, &[]).0, status);
    }
}

#[test]
fn node_does_not_start_without_usable_keys() {
    let secret = json!({"keys": [{"kty": "oct", "k": URL_SAFE_NO_PAD.encode([7; 32])}]});
    for (document, part) in [(Value::Null, "503"), (secret, "secret"), (json!("login"), "jwks_uri")] {
        let provider = Provider::start(document);
        let folder = scratch("jwks-unusable");
        let file = folder.join("node.toml");
        std::fs::write(&file, provider.settings()).unwrap();
        let args = ["serve", "--config", file.to_str().unwrap(), "--data-dir", folder.to_str().unwrap()];
        fails(&args, 1, &[&provider.url, part]);
    }
}
