//! Stores a cursor in a file: each run publishes three messages, processes two, and the next run resumes
//! after them.
//!
//! ```text
//!  cargo run -p multibeam-client --example resume_from_file -- [DIRECTORY] [HOST:PORT]
//! ```

use multibeam_client::{Client, Config, Event, FileCursorStore, Start, TcpConnector};
use std::error::Error;
use std::time::Duration;

const TOPIC: &str = "alarm.resumed";

const MESSAGE_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let directory = args.next().unwrap_or_else(|| "cursors".to_owned());
    let server = args.next().unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let client = Client::connect(Config::new(server), TcpConnector);
    client.wait_connected().await?;
    for text in ["one", "two", "three"] {
        client.publish(TOPIC, text).await?;
    }

    // A damaged file, or the cursor of another topic, is an error. The subscription does not silently begin
    // anew.
    let store = FileCursorStore::open(&directory)?;
    let mut events = client.subscribe_stored("example", TOPIC, Start::First, store).await?;
    let mut processed = 0;
    while processed < 2 {
        let Ok(next) = tokio::time::timeout(MESSAGE_TIMEOUT, events.next()).await else { break };
        match next {
            Ok(Some(Event::Message(message))) => {
                println!("{}: {}", message.position, String::from_utf8_lossy(&message.body));
                processed += 1;
            }
            Ok(Some(Event::Subscribed { parts })) => println!("begins after {}", parts[0].from),
            Ok(Some(Event::Gap { from, to, .. })) => println!("gap after {from} up to {to}"),
            Ok(Some(other)) => println!("{other:?}"),
            Ok(None) => break,
            Err(error) => println!("cursor not saved, will retry: {error}"),
        }
    }
    events.close().await?;
    println!("processed {processed}; the cursor is in {directory}/example.cursor");
    client.close().await;
    Ok(())
}
