//! Code that needs Linux: [`os`] implements the platform, [`epoll`] the kernel of the event loop, and
//! [`monitor`] watches connections and stacks through the operating system.

pub mod clock;
pub mod epoll;
mod heap;
pub mod monitor;
pub mod os;
