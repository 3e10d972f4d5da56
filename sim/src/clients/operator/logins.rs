//! Logs in over MQTT with passwords that the application's back end checks (P13).
//!
//! A client is admitted only if the back end has accepted its password. After the faults, each node has to
//! admit such a client.

use super::Operator;
use crate::plan::CLIENT_PORT;
use crate::platform::RIGHT_PASSWORD;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use turmoil::net::TcpStream;

/// The back end answers each of these in another way.
const PASSWORDS: &[&str] = &[RIGHT_PASSWORD, RIGHT_PASSWORD, "wrong", "overloaded", "garbled", "unreachable"];

/// It includes the wait of 2 s after wrong passwords.
const CONNACK_MAX: Duration = Duration::from_secs(5);

pub(super) async fn run(operator: &Operator) {
    while !operator.are_faults_over() {
        let password = operator.stage.random.borrow_mut().pick(PASSWORDS);
        if log_in(operator, operator.any_node(), password).await.is_ok() && password != RIGHT_PASSWORD {
            operator.fail(format!("a client with the password {password:?} was admitted"));
        }
        operator.stage.pause(100..=800).await;
    }
    operator
        .insist_everywhere(async |operator: &Operator, node| log_in(operator, node, RIGHT_PASSWORD).await)
        .await;
}

/// Returns an error unless the client is admitted.
async fn log_in(operator: &Operator, node: usize, password: &str) -> Result<(), String> {
    // Few names, so that some answers come from the cache.
    let user = format!("user-{}", operator.stage.draw(1..=3));
    connect(operator, node, &user, password).await.map(drop)
}

/// Returns the connection if the client is admitted.
pub(super) async fn connect(
    operator: &Operator,
    node: usize,
    user: &str,
    password: &str,
) -> Result<TcpStream, String> {
    let name = operator.shared().name(node);
    let exchange = async {
        let mut stream = TcpStream::connect((name, CLIENT_PORT)).await?;
        stream.write_all(&connect_packet(user, password)).await?;
        let mut connack = [0; 4];
        stream.read_exact(&mut connack).await.map(|_| (connack, stream))
    };
    match timeout(CONNACK_MAX, exchange).await {
        Ok(Ok(([0x20, 2, _, 0], stream))) => Ok(stream),
        Ok(Ok((connack, _))) => Err(format!("{name} answered the login of {user} with {connack:?}")),
        Ok(Err(error)) => Err(format!("the login of {user} at {name} has failed: {error}")),
        Err(_) => Err(format!("{name} has not answered the login of {user}")),
    }
}

/// CONNECT of MQTT 3.1.1, with a clean session and no client id.
fn connect_packet(user: &str, password: &str) -> Vec<u8> {
    let text = |text: &str| [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat();
    let body = [text("MQTT"), vec![4, 0xc2, 0, 60], text(""), text(user), text(password)].concat();
    [vec![0x10, body.len() as u8], body].concat()
}
