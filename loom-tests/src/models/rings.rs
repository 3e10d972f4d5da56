//! Models of the MPSC ring.

use loom::sync::Arc;
use loom::thread;

use super::Notifier;
use crate::counter::Counter;
use crate::doorbell::Wake;
use crate::mpsc::{Consumer, Lane, Producer, Quota, ring};

const ONE: Quota = Quota { commands: 1, replies: 0 };
const TWO: Quota = Quota { commands: 2, replies: 0 };

fn push<T>(producer: &mut Producer<T>, items: impl IntoIterator<Item = T>) {
    producer.push_batch(&mut items.into_iter().map(|item| (Lane::Command, item)).collect());
}

fn two_producers<T>(quotas: [Quota; 2]) -> (Producer<T>, Producer<T>, Consumer<T>) {
    let (producers, consumer) = ring(&quotas);
    let [a, b] = <[_; 2]>::try_from(producers).map_err(|_| ()).expect("two producers");
    (a, b, consumer)
}

/// Pops the remaining items, and checks that each producer's items are `sent`, in order.
fn expect_rest(consumer: &mut Consumer<u32>, mut seen: Vec<(u16, u32)>, sent: [&[u32]; 2]) {
    seen.extend(std::iter::from_fn(|| consumer.pop()));
    for (index, sent) in (0..).zip(sent) {
        let by_one: Vec<_> = seen.iter().filter(|(by, _)| *by == index).map(|(_, item)| *item).collect();
        assert_eq!(by_one, sent);
    }
    assert!(consumer.is_empty());
}

/// A full ring with two slots: the consumer drains it while both producers try once to push an item.
pub(crate) fn wrap() {
    let (mut a, mut b, mut consumer) = two_producers([ONE, ONE]);
    push(&mut a, [1]);
    push(&mut b, [1]);
    let try_push = |mut producer: Producer<u32>| {
        let has_capacity = producer.free_capacity() > 0;
        if has_capacity {
            push(&mut producer, [2]);
        }
        has_capacity
    };
    let a = thread::spawn(move || try_push(a));
    let b = thread::spawn(move || try_push(b));
    let mut seen = Vec::new();
    for _ in 0..2 {
        seen.extend(consumer.pop());
    }
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    let sent = |has_pushed| if has_pushed { [1, 2].as_slice() } else { &[1] };
    let a = a.join().expect("a");
    let b = b.join().expect("b");
    expect_rest(&mut consumer, seen, [sent(a), sent(b)]);
}

/// Two producers publish a batch of two each, in slots used before, while the consumer pops.
pub(crate) fn batches() {
    let (mut a, mut b, mut consumer) = two_producers([TWO, TWO]);
    push(&mut a, [0, 0]);
    push(&mut b, [0, 0]);
    while consumer.pop().is_some() {}
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    let a = thread::spawn(move || push(&mut a, [1, 2]));
    let b = thread::spawn(move || push(&mut b, [1, 2]));
    let mut seen = Vec::new();
    for _ in 0..2 {
        seen.extend(consumer.pop());
    }
    a.join().expect("a");
    b.join().expect("b");
    expect_rest(&mut consumer, seen, [&[1, 2], &[1, 2]]);
}

/// Two producers push one item each, without a batch, in slots used before.
pub(crate) fn singles() {
    let (mut a, mut b, mut consumer) = two_producers([ONE, ONE]);
    a.push(Lane::Command, 0);
    b.push(Lane::Command, 0);
    while consumer.pop().is_some() {}
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    let a = thread::spawn(move || a.push(Lane::Command, 1));
    let b = thread::spawn(move || b.push(Lane::Command, 1));
    let mut seen = Vec::new();
    for _ in 0..2 {
        seen.extend(consumer.pop());
    }
    a.join().expect("a");
    b.join().expect("b");
    expect_rest(&mut consumer, seen, [&[1], &[1]]);
}

/// The consumer releases a part of a range before it pops the rest. A producer then overwrites the first slot
/// of that range with a longer one.
pub(crate) fn range_in_parts() {
    let (mut a, mut b, mut consumer) = two_producers([TWO, TWO]);
    a.push_all(Lane::Command, &mut vec![1, 2]);
    b.push_all(Lane::Command, &mut vec![1, 2]);
    assert_eq!(consumer.pop(), Some((0, 1)));
    let a = thread::spawn(move || {
        let free = a.free_capacity();
        assert!(free <= 2);
        a.push_all(Lane::Command, &mut [3, 4][..free].to_vec());
        free
    });
    let mut seen = vec![(0, 1)];
    for _ in 0..2 {
        consumer.release(|_| unreachable!("no producer waits for capacity"));
        seen.extend(consumer.pop());
    }
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    let pushed = a.join().expect("a");
    expect_rest(&mut consumer, seen, [&[1, 2, 3, 4][..2 + pushed], &[1, 2]]);
}

/// A batch with both lanes is claimed at once and published as two ranges. Each lane gets its own free
/// capacity back.
pub(crate) fn lanes_of_a_batch() {
    let quota = Quota { commands: 1, replies: 1 };
    let (mut a, mut b, mut consumer) = two_producers([quota, quota]);
    let fill = |producer: &mut Producer<u32>| {
        producer.push_batch(&mut vec![(Lane::Reply, 1), (Lane::Command, 2)]);
    };
    fill(&mut a);
    let b = thread::spawn(move || fill(&mut b));
    let mut seen = vec![consumer.pop().expect("an item")];
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    assert_eq!(a.free_capacity(), 0, "a reply gives no free capacity for commands");
    seen.extend(consumer.pop());
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    assert_eq!(a.free_capacity(), 1);
    seen.extend(consumer.pop());
    b.join().expect("b");
    expect_rest(&mut consumer, seen, [&[1, 2], &[1, 2]]);
}

/// A producer claims a slot that was released to *another* producer. It sees that release through the claim
/// of the other.
pub(crate) fn claims_of_others() {
    let (mut a, mut b, mut consumer) = two_producers([ONE, ONE]);
    push(&mut a, [1]);
    push(&mut b, [1]);
    // From here on `a` has free capacity, for the slot of its own first item.
    assert_eq!(consumer.pop(), Some((0, 1)));
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    let a = thread::spawn(move || push(&mut a, [2]));
    let b = thread::spawn(move || {
        let has_capacity = b.free_capacity() > 0;
        if has_capacity {
            push(&mut b, [2]);
        }
        has_capacity
    });
    // If `b` claims first, `a` overwrites the slot of this item.
    let mut seen = vec![(0, 1)];
    seen.extend(consumer.pop());
    consumer.release(|_| unreachable!("no producer waits for capacity"));
    a.join().expect("a");
    let sent_b = if b.join().expect("b") { [1, 2].as_slice() } else { &[1] };
    expect_rest(&mut consumer, seen, [&[1, 2], sent_b]);
}

/// A producer never sees more free capacity than it has, and all of it once the consumer has finished.
pub(crate) fn capacity_is_never_overestimated() {
    // Not a loom type: loom runs one thread at a time, so this value is always exact.
    static POPPED: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    let popped = || POPPED.load(std::sync::atomic::Ordering::Relaxed);
    POPPED.store(0, std::sync::atomic::Ordering::Relaxed);
    let (mut a, mut b, mut consumer) = two_producers([TWO, ONE]);
    push(&mut a, [1, 2]);
    push(&mut b, [1]);
    let reader = thread::spawn(move || {
        let free = a.free_capacity();
        let popped_now = popped();
        assert!(free <= popped_now, "free capacity for {free}, {popped_now} popped");
        if free > 0 {
            push(&mut a, [3]);
            let capacity_left = a.free_capacity();
            let popped_now = popped();
            assert!(
                capacity_left < popped_now,
                "free capacity for {capacity_left}, {popped_now} popped, 1 pushed"
            );
        }
        (a, usize::from(free > 0))
    });
    for expected in [(0, 1), (0, 2)] {
        assert_eq!(consumer.pop(), Some(expected));
        POPPED.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        consumer.release(|_| unreachable!("no producer waits for capacity"));
    }
    let (a, pushed) = reader.join().expect("reader");
    assert_eq!((a.free_capacity(), b.free_capacity()), (2 - pushed, 0));
}

/// A producer without free capacity sleeps until a release of the consumer wakes it.
pub(crate) fn want_capacity() {
    let (mut producers, mut consumer) = ring(&[ONE]);
    let mut producer = producers.pop().expect("one producer");
    push(&mut producer, [1]);
    let notifier = Arc::new(Notifier::new());
    let sleeper = {
        let notifier = Arc::clone(&notifier);
        thread::spawn(move || {
            assert!(producer.free_capacity() <= 1);
            if !producer.want_capacity() {
                while producer.is_waiting() {
                    notifier.wait();
                }
                assert_eq!(producer.free_capacity(), 1);
            }
            push(&mut producer, [2]);
        })
    };
    assert_eq!(consumer.pop(), Some((0, 1)));
    consumer.release(|_| notifier.wake());
    sleeper.join().expect("sleeper");
    assert_eq!(consumer.pop(), Some((0, 2)));
}

/// The same twice in a row; the consumer also sleeps until there is an item.
pub(crate) fn want_capacity_again() {
    let (mut producers, mut consumer) = ring(&[ONE]);
    let mut producer = producers.pop().expect("one producer");
    push(&mut producer, [1]);
    let released = Arc::new(Notifier::new());
    let published = Arc::new(Notifier::new());
    let sleeper = {
        let released = Arc::clone(&released);
        let published = Arc::clone(&published);
        thread::spawn(move || {
            for item in [2, 3] {
                // In a loop: a release may answer the second request with the free capacity that item 2 used.
                while producer.free_capacity() == 0 && !producer.want_capacity() {
                    released.wait();
                }
                push(&mut producer, [item]);
                published.wake();
            }
        })
    };
    for item in [1, 2, 3] {
        while consumer.is_empty() {
            published.wait();
        }
        assert_eq!(consumer.pop(), Some((0, item)));
        consumer.release(|_| released.wake());
    }
    sleeper.join().expect("sleeper");
}

/// The consumer is dropped while a producer pushes. Each item is dropped once; loom checks its `Arc`s.
pub(crate) fn drop_of_unpopped() {
    let (mut a, mut b, mut consumer) = two_producers([TWO, ONE]);
    let item = Arc::new(());
    push(&mut a, [Arc::clone(&item)]);
    push(&mut b, [Arc::clone(&item)]);
    assert!(consumer.pop().is_some());
    let late = Arc::clone(&item);
    let pusher = thread::spawn(move || push(&mut a, [late]));
    drop(b);
    drop(consumer);
    pusher.join().expect("pusher");
    assert_eq!(Arc::strong_count(&item), 1);
}

/// A reader never sees a counter decrease. The reader is the spawned thread, because loom explores a load
/// that races with earlier stores, but not a store that races with earlier loads.
pub(crate) fn counter_grows() {
    let counter = Arc::new(Counter::new());
    let reader = {
        let counter = Arc::clone(&counter);
        thread::spawn(move || {
            let first = counter.load();
            let second = counter.load();
            assert!(first <= second);
            assert!([0, 1, 3].contains(&first));
            assert!([0, 1, 3].contains(&second));
        })
    };
    counter.add(1);
    counter.add(2);
    reader.join().expect("reader");
    counter.set(7);
    assert_eq!(counter.load(), 7);
}
