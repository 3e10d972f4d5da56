//! Subscribes to a filter, resumes from a cursor, and shows how missing messages are reported.
//!
//! ```text
//!  cargo run -p multibeam-client --example filter_and_gaps -- [HOST:PORT]
//! ```

use multibeam_client::{Client, Config, Cursor, Event, Position, Start, TcpConnector};
use std::error::Error;
use std::time::Duration;

const FILTER: &str = "alarm.*";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let server = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let client = Client::connect(Config::new(server), TcpConnector);
    client.wait_connected().await?;

    let cursor = print_events(&client, Start::New).await?.ok_or("no partition")?;
    println!("stopped at {cursor}; publishing three messages");
    for topic in ["alarm.fire", "alarm.water", "alarm.fire"] {
        client.publish(topic, "while not subscribed").await?;
    }
    println!("resuming after {cursor}: all three arrive");
    print_events(&client, cursor.clone().into()).await?;

    // Generation 0 never existed, so the node can't know which messages followed. It reports a gap.
    let old = cursor.parts().map(|(partition, _)| (partition, Position::new(0, 0)));
    let old = Cursor::of_filter(old)?;
    println!("resuming after {old}: missing messages are reported as gaps");
    print_events(&client, old.into()).await?;
    Ok(())
}

/// Prints events until none arrives for a second, and returns the cursor after the last one.
async fn print_events(client: &Client, start: Start) -> Result<Option<Cursor>, Box<dyn Error>> {
    let mut events = client.subscribe(FILTER, start)?;
    while let Ok(Some(event)) = tokio::time::timeout(Duration::from_secs(1), events.next()).await {
        match event {
            Event::Subscribed { parts } => println!("  {FILTER} covers {} partitions", parts.len()),
            Event::Message(it) => println!("  {} in {} at {}", it.topic, it.partition, it.position),
            Event::Gap { partition, from, to, reason } => {
                println!("  gap in {partition} after {from} up to {to}: {}", reason.label());
            }
            Event::Unreachable { partitions } => println!("  {} partitions out of reach", partitions.len()),
            Event::Ended(refusal) => return Err(refusal.into()),
            Event::Progress { .. } | _ => {}
        }
    }
    Ok(events.cursor())
}
