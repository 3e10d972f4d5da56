//! Maps error numbers of Linux to [`Errno`].
//!
//! `accept` and the calls on connections have separate tables, since the same number needs different
//! handling. Numbers that are not listed become [`Errno::Other`] and close the connection.

use crate::shard::kernel::Errno;
use rustix::io::Errno as Os;

/// Errors of `accept4`.
pub(super) fn of_accept(os: Os) -> Errno {
    match os {
        // The connection ended in the queue. accept(2) returns pending network errors of the new socket;
        // EPERM is a firewall's refusal.
        Os::CONNABORTED
        | Os::PROTO
        | Os::PERM
        | Os::NETDOWN
        | Os::NETUNREACH
        | Os::HOSTDOWN
        | Os::HOSTUNREACH
        | Os::NONET
        | Os::NOPROTOOPT
        | Os::OPNOTSUPP => Errno::Aborted,
        other => common(other),
    }
}

/// Errors of `epoll_ctl`, `recv` and `sendmsg`.
pub(super) fn of_socket(os: Os) -> Errno {
    match os {
        // The peer or the route to it is gone. Keep-alive and TCP_USER_TIMEOUT cause the last three.
        Os::CONNRESET
        | Os::CONNREFUSED
        | Os::CONNABORTED
        | Os::NOTCONN
        | Os::NETDOWN
        | Os::NETRESET
        | Os::NETUNREACH
        | Os::HOSTDOWN
        | Os::HOSTUNREACH
        | Os::TIMEDOUT => Errno::Reset,
        Os::PIPE => Errno::Pipe,
        other => common(other),
    }
}

fn common(os: Os) -> Errno {
    match os {
        // EWOULDBLOCK has the same number on Linux.
        Os::AGAIN => Errno::Again,
        Os::INTR => Errno::Interrupted,
        Os::MFILE | Os::NFILE => Errno::OutOfDescriptors,
        // ENOSPC comes from epoll, at the limit max_user_watches.
        Os::NOBUFS | Os::NOMEM | Os::NOSPC => Errno::OutOfBuffers,
        other => Errno::Other(other.raw_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_numbers_are_mapped_per_call() {
        for (os, accept, socket) in [
            (Os::AGAIN, Errno::Again, Errno::Again),
            (Os::WOULDBLOCK, Errno::Again, Errno::Again),
            (Os::INTR, Errno::Interrupted, Errno::Interrupted),
            (Os::MFILE, Errno::OutOfDescriptors, Errno::OutOfDescriptors),
            (Os::NFILE, Errno::OutOfDescriptors, Errno::OutOfDescriptors),
            (Os::NOBUFS, Errno::OutOfBuffers, Errno::OutOfBuffers),
            (Os::NOMEM, Errno::OutOfBuffers, Errno::OutOfBuffers),
            (Os::NOSPC, Errno::OutOfBuffers, Errno::OutOfBuffers),
            (Os::CONNABORTED, Errno::Aborted, Errno::Reset),
            (Os::HOSTUNREACH, Errno::Aborted, Errno::Reset),
            (Os::CONNRESET, Errno::Other(104), Errno::Reset),
            (Os::TIMEDOUT, Errno::Other(110), Errno::Reset),
            (Os::PIPE, Errno::Other(32), Errno::Pipe),
            (Os::BADF, Errno::Other(9), Errno::Other(9)),
        ] {
            assert_eq!((of_accept(os), of_socket(os)), (accept, socket), "{os:?}");
        }
    }
}
