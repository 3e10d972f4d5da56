//! Publishes five messages without waiting in between, and prints where each is stored.
//!
//! ```text
//!  cargo run -p multibeam-client --example publish -- [TOPIC] [HOST:PORT]
//! ```

use multibeam_client::{Client, Config, Publish, TcpConnector};
use std::error::Error;
use std::time::Duration;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let topic = args.next().unwrap_or_else(|| "alarm.fire".to_owned());
    let server = args.next().unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let client = Client::connect(Config::new(server), TcpConnector);
    client.wait_connected().await?;

    let mut pending = Vec::new();
    for number in 1..=5 {
        // Don't deliver the message after an hour, and return a result within ten seconds.
        let message = Publish::to(&topic, format!("message {number}"))
            .ttl(Duration::from_secs(3600))
            .deadline(Duration::from_secs(10));
        let mut publishing = client.publish_with(message);
        // Wait if the publish queue is full.
        publishing.accepted().await;
        pending.push((number, publishing));
    }
    for (number, publishing) in pending {
        match publishing.await {
            Ok(published) => match published.receipt() {
                Some(receipt) => println!(
                    "message {number} is stored in partition {} at {}, {} replicas",
                    receipt.partition, receipt.position, receipt.replicas
                ),
                None => println!("message {number} is stored"),
            },
            Err(error) if error.is_not_stored() => println!("message {number} is not stored: {error}"),
            Err(error) => println!("message {number} may be stored: {error}"),
        }
    }
    client.close().await;
    Ok(())
}
