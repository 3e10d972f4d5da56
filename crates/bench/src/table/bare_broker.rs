//! A broker that only syncs and sends, which is the least that a durable delivery can cost.
//!
//! It has one thread, and understands what the load generator says to NATS. Each turn reads all input,
//! writes the messages into a ring in a file, syncs that, and sends each message to its subscriber.

use anyhow::{Context as _, Result};
use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use rustix::process::{Signal, set_parent_process_death_signal};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;

/// The file has its full length from the start, so that a sync changes no metadata.
const RING_BYTES: usize = 32 << 20;
const PAGE_BYTES: usize = 4096;

const LISTENER: u64 = u64::MAX;

#[derive(Default)]
struct Broker {
    /// Each with its unhandled input.
    clients: Vec<(TcpStream, Vec<u8>)>,
    subscribers: BTreeMap<Vec<u8>, usize>,
    /// The messages of this turn, as they are stored and sent.
    batch: Vec<u8>,
    sends: Vec<(usize, std::ops::Range<usize>)>,
}

/// Prints its address, and runs until its parent ends.
pub(crate) fn serve() -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let file = tempfile::tempfile()?;
    // Small writes, because the kernel would keep a large one in large pages, and write those as a whole.
    (0..RING_BYTES).step_by(PAGE_BYTES).try_for_each(|at| file.write_all_at(&[0; PAGE_BYTES], at as u64))?;
    file.sync_all()?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("clients {}", listener.local_addr()?);
    let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    epoll::add(&epoll, &listener, epoll::EventData::new_u64(LISTENER), epoll::EventFlags::IN)?;
    let (mut broker, mut events, mut end) = (Broker::default(), Vec::with_capacity(1024), 0);
    let mut scratch = vec![0; 64 << 10];
    loop {
        epoll::wait(&epoll, spare_capacity(&mut events), None)?;
        for token in events.drain(..).map(|event| event.data.u64()) {
            if token == LISTENER {
                let (client, _) = listener.accept()?;
                client.set_nodelay(true)?;
                let token = epoll::EventData::new_u64(broker.clients.len() as u64);
                epoll::add(&epoll, &client, token, epoll::EventFlags::IN)?;
                broker.clients.push((client, Vec::new()));
                continue;
            }
            let (client, input) = &mut broker.clients[token as usize];
            match client.read(&mut scratch) {
                Ok(0) | Err(_) => epoll::delete(&epoll, client)?,
                Ok(count) => input.extend_from_slice(&scratch[..count]),
            }
            broker.handle_input(token as usize)?;
        }
        if !broker.batch.is_empty() {
            broker.batch.resize(broker.batch.len().next_multiple_of(PAGE_BYTES), 0);
            let start = if end + broker.batch.len() > RING_BYTES { 0 } else { end };
            file.write_all_at(&broker.batch, start as u64)?;
            file.sync_data()?;
            end = start + broker.batch.len();
            for (client, message) in broker.sends.drain(..) {
                broker.clients[client].0.write_all(&broker.batch[message])?;
            }
            broker.batch.clear();
        }
    }
}

impl Broker {
    fn handle_input(&mut self, index: usize) -> Result<()> {
        let (client, input) = &mut self.clients[index];
        let mut used = 0;
        while let Some(length) = input[used..].iter().position(|byte| *byte == b'\n') {
            let mut words = input[used..used + length].trim_ascii_end().split(|byte| *byte == b' ');
            let mut end = used + length + 1;
            match (words.next(), words.next(), words.next()) {
                (Some(b"PING"), ..) => client.write_all(b"PONG\r\n")?,
                (Some(b"SUB"), Some(topic), _) => _ = self.subscribers.insert(topic.to_vec(), index),
                (Some(b"PUB"), Some(topic), Some(bytes)) => {
                    end += str::from_utf8(bytes)?.parse::<usize>()? + 2;
                    let Some(rest) = input.get(used + 3..end) else { break };
                    let start = self.batch.len();
                    self.batch.extend_from_slice(b"MSG");
                    self.batch.extend_from_slice(rest);
                    let subscriber = self.subscribers.get(topic).context("a topic has no subscriber")?;
                    self.sends.push((*subscriber, start..self.batch.len()));
                }
                _ => {}
            }
            used = end;
        }
        input.drain(..used);
        Ok(())
    }
}
