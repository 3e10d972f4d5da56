//! [`SendRing`]: sends a batch with one system call, through io_uring.
//!
//! No send waits for its socket, so all have ended when the call returns. The event loop therefore sees the
//! same results as from single sends, and nothing stays borrowed.

use super::errno::of_socket;
use crate::shard::kernel::{SEND_BATCH_MAX, Send};
use io_uring::{IoUring, opcode, types};
use rustix::io::Errno as Os;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// Without NOSIGNAL a broken connection would end the process by SIGPIPE.
const FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;

/// Only the thread that has opened it can use it.
pub(super) struct SendRing {
    ring: IoUring,
}

impl SendRing {
    /// # Errors
    /// Linux is older than 6.1, or io_uring is forbidden, as it is in Docker by default.
    pub(super) fn open() -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.setup_single_issuer().setup_defer_taskrun().setup_submit_all();
        Ok(Self { ring: builder.build(SEND_BATCH_MAX as u32)? })
    }

    /// Sends the entries and sets their results. Returns the ring for the next batch.
    ///
    /// # Errors
    /// The kernel has refused the call. The entries without a result were not sent.
    #[allow(unsafe_code, reason = "the kernel gets pointers to the buffers")]
    pub(super) fn send(mut self, batch: &mut [Send<'_, OwnedFd>]) -> io::Result<Self> {
        // SAFETY: a header has only numbers and pointers, and zero means that a part is absent.
        let mut headers: [libc::msghdr; SEND_BATCH_MAX] = unsafe { std::mem::zeroed() };
        let mut queue = self.ring.submission();
        for ((entry, header), index) in batch.iter().zip(&mut headers).zip(0..) {
            let socket = types::Fd(entry.sock.as_raw_fd());
            let send = |only: &[u8]| {
                opcode::Send::new(socket, only.as_ptr(), only.len() as u32).flags(FLAGS).build()
            };
            let request = match &*entry.bufs {
                [only] => send(only),
                [only, empty] | [empty, only] if empty.is_empty() => send(only),
                all => {
                    // An `IoSlice` has the layout of an `iovec`.
                    header.msg_iov = all.as_ptr().cast_mut().cast();
                    header.msg_iovlen = all.len() as _;
                    opcode::SendMsg::new(socket, header).flags(FLAGS.cast_unsigned()).build()
                }
            };
            // SAFETY: the socket, the buffers and the header outlive this function. The kernel completes a
            // send with DONTWAIT within the call that takes it from the queue. If it has not taken all, the
            // ring is dropped, so no later call can.
            unsafe { queue.push(&request.user_data(index)) }.expect("the ring has room for a batch");
        }
        drop(queue);
        let mut results = [None; SEND_BATCH_MAX];
        let mut missing = batch.len();
        let mut outcome = Ok(());
        while missing > 0 && outcome.is_ok() {
            outcome = match self.ring.submit_and_wait(missing) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
                Ok(_) | Err(_) => Ok(()),
            };
            for completion in self.ring.completion() {
                let result = completion.result();
                let sent = usize::try_from(result).map_err(|_| of_socket(Os::from_raw_os_error(-result)));
                results[completion.user_data() as usize] = Some(sent);
                missing -= 1;
            }
        }
        batch.iter_mut().zip(results).for_each(|(entry, result)| entry.done = result);
        outcome.map(|()| self)
    }
}
