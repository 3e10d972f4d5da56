//! Decides which faults the models of sockets and mailboxes inject.

use multibeam_random::Random;

/// An unfavourable result that a real kernel or scheduler may produce.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(usize)]
pub enum Fault {
    /// A read returns less than is available.
    ShortRead,
    /// A send accepts less than there is room for.
    ShortWrite,
    /// A call is interrupted.
    Interrupted,
    /// A send fails for lack of buffers.
    OutOfBuffers,
    /// An accept fails for lack of descriptors, although there are some.
    OutOfDescriptors,
    /// A connection is aborted before it is accepted.
    Aborted,
    /// Registering a socket fails.
    RegisterFails,
    /// An edge although nothing changed.
    SpuriousEdge,
    /// An edge for a closed socket.
    StaleEdge,
    /// Only some of the pending edges are returned.
    FewEdges,
    /// A ring reports less room than it has.
    LessCapacity,
    /// A thread is preempted between claiming slots of a ring and publishing them.
    Preempted,
}

impl Fault {
    pub const ALL: &[Self] = &[
        Self::ShortRead,
        Self::ShortWrite,
        Self::Interrupted,
        Self::OutOfBuffers,
        Self::OutOfDescriptors,
        Self::Aborted,
        Self::RegisterFails,
        Self::SpuriousEdge,
        Self::StaleEdge,
        Self::FewEdges,
        Self::LessCapacity,
        Self::Preempted,
    ];
}

/// Decides where a model has a choice.
pub trait Chooser {
    /// Whether to inject `fault` here.
    fn injects(&mut self, fault: Fault) -> bool;

    /// A number below `n`; `n` must not be 0.
    fn below(&mut self, n: usize) -> usize;
}

/// Injects no faults, and always chooses the largest amount.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoFaults;

impl Chooser for NoFaults {
    fn injects(&mut self, _fault: Fault) -> bool {
        false
    }

    fn below(&mut self, n: usize) -> usize {
        n - 1
    }
}

/// Chooses by seeded random numbers, with a probability for each fault.
#[derive(Clone, Debug)]
pub struct Seeded {
    random: Random,
    /// Probability by fault, in 1/65,536.
    chances: [u16; Fault::ALL.len()],
    injected: [u64; Fault::ALL.len()],
}

impl Seeded {
    /// All probabilities are 0 at first.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { random: Random::new(seed), chances: [0; Fault::ALL.len()], injected: [0; Fault::ALL.len()] }
    }

    /// Sets the probability of `fault`, in 1/65,536.
    pub fn chance(&mut self, fault: Fault, chance: u16) {
        self.chances[fault as usize] = chance;
    }

    /// How often `fault` has been injected.
    #[must_use]
    pub const fn injected(&self, fault: Fault) -> u64 {
        self.injected[fault as usize]
    }

    pub fn disable_faults(&mut self) {
        self.chances = [0; Fault::ALL.len()];
    }
}

impl Chooser for Seeded {
    fn injects(&mut self, fault: Fault) -> bool {
        let chance = self.chances[fault as usize];
        let injects = chance > 0 && (self.random.next_u64() >> 48) < u64::from(chance);
        self.injected[fault as usize] += u64::from(injects);
        injects
    }

    fn below(&mut self, n: usize) -> usize {
        self.random.below(n as u64) as usize
    }
}
