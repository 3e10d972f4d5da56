//! Publishes with one client while users log in and out, without waiting for the results.
//!
//! A message has the user who wrote it as its sender, and is stored at most once (P4). One that is reported
//! as not stored is never delivered. After the faults, each user has to be able to publish.

use super::Operator;
use crate::plan::tokens::{sign, wall_ms};
use multibeam_client::{Client, Event, Message, Start, TokenSource};
use multibeam_token::Claims;
use multibeam_wire::Position;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;

const TOPIC: &str = "operator.users";

/// `None` is a visitor who has not logged in.
const USERS: [Option<&str>; 3] = [None, Some("ann"), Some("bob")];

/// How long the application takes to get a token.
const TOKEN_DELAY: Duration = Duration::from_millis(15);

/// What is known of one message.
struct Written {
    author: Option<&'static str>,
    is_refused: bool,
    delivered_at: Option<Position>,
}

#[derive(Clone)]
struct Application {
    operator: Operator,
    client: Client,
    /// An index of [`USERS`].
    user: Arc<AtomicUsize>,
    /// The messages by their texts.
    messages: Rc<RefCell<BTreeMap<String, Written>>>,
}

pub(super) async fn run(operator: &Operator) {
    let application = Application::new(operator);
    let reader = operator.client(operator.any_node());
    spawn_local(application.clone().read(reader.clone()));
    while !operator.are_faults_over() {
        spawn_local(application.publish());
        if operator.stage.draw(0..=3) == 0 {
            operator.stage.pause(0..=10).await;
            application.log_in(operator.stage.draw(0..=2) as usize);
            spawn_local(application.publish());
        }
        operator.stage.pause(50..=300).await;
    }
    for user in 0..USERS.len() {
        application.log_in(user);
        operator.insist(async || application.publish().await).await;
    }
    application.client.close().await;
    reader.close().await;
}

impl Application {
    fn new(operator: &Operator) -> Self {
        let user = Arc::new(AtomicUsize::new(0));
        let current = Arc::clone(&user);
        let calls = AtomicUsize::new(0);
        let source = TokenSource::from_fn(move || {
            let name = USERS[current.load(Ordering::Relaxed)];
            let fails = calls.fetch_add(1, Ordering::Relaxed) % 4 == 2;
            async move {
                sleep(TOKEN_DELAY).await;
                if fails { Err("the back end is down") } else { Ok(name.map_or_else(String::new, token_of)) }
            }
        });
        let client = operator.stage.client_with(operator.any_node(), Some(source)).0;
        Self { operator: operator.clone(), client, user, messages: Rc::default() }
    }

    /// Returns before the client has the new token.
    fn log_in(&self, user: usize) {
        self.user.store(user, Ordering::Relaxed);
        drop(self.client.refresh_token());
    }

    /// Publishes at once. The future only waits for the result.
    fn publish(&self) -> impl Future<Output = Result<(), String>> + use<> {
        let author = USERS[self.user.load(Ordering::Relaxed)];
        let text = format!("message {}", self.messages.borrow().len());
        self.messages
            .borrow_mut()
            .insert(text.clone(), Written { author, is_refused: false, delivered_at: None });
        let publishing = self.client.publish(TOPIC, text.clone());
        let application = self.clone();
        async move {
            let Err(error) = publishing.await else { return Ok(()) };
            application.update(&text, |written| written.is_refused = error.is_not_stored());
            Err(format!("{author:?} can't publish: {error}"))
        }
    }

    async fn read(self, reader: Client) {
        while let Ok(mut subscription) = reader.subscribe(TOPIC, Start::First) {
            while let Some(event) = subscription.next().await {
                if let Event::Message(message) = event {
                    self.check_delivery(&message);
                }
            }
            self.operator.stage.pause(200..=200).await;
        }
    }

    fn check_delivery(&self, message: &Message) {
        let text = String::from_utf8_lossy(&message.body);
        self.update(&text, |written| {
            if message.sender.as_deref() != written.author {
                self.operator
                    .fail(format!("{text} of {:?} has the sender {:?}", written.author, message.sender));
            }
            let first = *written.delivered_at.get_or_insert(message.position);
            if !self.operator.is_same_message(message.partition.0, first, message.position) {
                self.operator.fail(format!("{text} is at {first}, and also at {}", message.position));
            }
        });
    }

    fn update(&self, text: &str, change: impl FnOnce(&mut Written)) {
        let mut messages = self.messages.borrow_mut();
        let Some(written) = messages.get_mut(text) else {
            return self.operator.fail(format!("{text:?} was delivered, but never sent"));
        };
        change(written);
        if written.is_refused && written.delivered_at.is_some() {
            self.operator.fail(format!("{text} was delivered although it was reported as not stored"));
        }
    }
}

fn token_of(user: &str) -> String {
    let now_s = wall_ms() / 1000;
    let publish = vec![TOPIC.to_owned()];
    sign(&Claims { sub: user.to_owned(), iat: Some(now_s), exp: now_s + 3_600, publish, ..Claims::default() })
}
