//! Serial numbers of a client's requests and deliveries. They wrap around, and are compared as in RFC 1982.

macro_rules! serial_number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
        pub struct $name(pub u32);

        impl $name {
            pub const fn plus(self, count: u32) -> Self {
                let Self(number) = self;
                Self(number.wrapping_add(count))
            }

            /// `later - self`, which is negative if `self` is the later one.
            pub const fn distance(self, later: Self) -> i32 {
                let Self(earlier) = self;
                later.0.wrapping_sub(earlier).cast_signed()
            }
        }
    };
}

serial_number! {
    /// Counts the publishes, subscribes and unsubscribes of a client, from 1 on. Answers refer to it.
    RequestNumber
}

serial_number! {
    /// Counts the messages and gaps that were sent to a client, from 1 on. Acknowledgements refer to it.
    DeliveryNumber
}
