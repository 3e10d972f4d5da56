//! Pause in which the runtime thread does not watch its sockets, so that answers to its heartbeats do not
//! wake it.
//!
//! Tokio calls [`InputPause::wait`] when the thread has nothing to do, before it waits in epoll. Another
//! thread that wakes a task, such as a shard or the admin server, ends that wait at once.

use crate::linux::clock::Clock;
use multibeam_model::Time;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Wake, Waker};

#[derive(Debug, Default)]
pub(super) struct InputPause {
    state: Mutex<State>,
    woken: Condvar,
}

#[derive(Debug, Default)]
struct State {
    until: Option<(Clock, Time)>,
    /// A task was woken since the tasks last ran.
    is_woken: bool,
    runtime: Option<Waker>,
}

impl InputPause {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the end of the pause, with the clock that it refers to. `None` means no pause.
    pub(super) fn set(&self, until: Option<(Clock, Time)>) {
        self.state().until = until;
    }

    /// Runs `tasks`, the future that the runtime blocks on, and notices when they are woken.
    pub(super) async fn run<T>(self: Arc<Self>, tasks: impl Future<Output = T>) -> T {
        let mut tasks = pin!(tasks);
        let waker = Waker::from(Arc::clone(&self));
        poll_fn(|cx| {
            let mut state = self.state();
            state.is_woken = false;
            state.runtime.get_or_insert_with(|| cx.waker().clone());
            drop(state);
            tasks.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }

    /// Blocks until the pause ends or a task is woken. Without a pause, it returns at once.
    pub(super) fn wait(&self) {
        let state = self.state();
        if let Some((clock, until)) = state.until {
            drop(self.woken.wait_timeout_while(state, until.since(clock.now()), |state| !state.is_woken));
        }
    }
}

impl Wake for InputPause {
    fn wake(self: Arc<Self>) {
        let mut state = self.state();
        state.is_woken = true;
        if let Some(runtime) = &state.runtime {
            runtime.wake_by_ref();
        }
        if state.until.is_some() {
            self.woken.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::sync::{mpsc, oneshot};

    /// Without the wake-up, the test takes an hour.
    #[test]
    fn another_thread_ends_the_pause() {
        let pause = Arc::<InputPause>::default();
        let clock = Clock::start();
        pause.set(Some((clock, clock.now() + Duration::from_secs(3600))));
        let (parks, mut parked) = mpsc::unbounded_channel();
        let hook = Arc::clone(&pause);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.on_thread_park(move || {
            let _ = parks.send(());
            hook.wait();
        });
        let (answer, answered) = oneshot::channel();
        std::thread::spawn(move || answer.send(parked.blocking_recv()));
        assert_eq!(builder.build().unwrap().block_on(pause.run(answered)), Ok(Some(())));
    }
}
