//! The seam through which the monitors watch a node between two steps of the simulation.

use super::{Incarnation, World};
use multibeam_shard::Shard;
use multibeam_testkit::sockets::{SocketId, Sockets};
use std::cell::RefCell;
use std::rc::Rc;

/// Is told what happens inside the processes of the nodes. It must not change them.
pub trait Observer {
    /// The shard with this index has finished a turn, and its statistics are in [`Incarnation::stats`].
    fn turn_ended(&self, world: &World, process: &Incarnation, index: usize, shard: &Shard);

    /// Something has happened on the client connection with this number.
    fn connection_changed(
        &self,
        world: &World,
        process: &Incarnation,
        number: u64,
        event: ConnectionEvent<'_>,
    );
}

/// An event at the node's end of a client connection.
#[derive(Clone, Copy)]
pub enum ConnectionEvent<'a> {
    /// The connection has arrived at the host, and is not accepted yet.
    Opened {
        sockets: &'a Rc<RefCell<Sockets>>,
        id: SocketId,
    },
    Received(&'a [u8]),
    /// The client has closed its half.
    HalfClosed,
    Sent(&'a [u8]),
    /// The output is empty.
    Drained,
    /// Nothing more can be observed, because the connection has ended or its frames are inside a transport.
    Ended,
}
