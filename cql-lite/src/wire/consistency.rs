//! Consistency levels (§3) and write types (§9).

use super::error::{Result, WireError};

/// Defines an enum whose variants each have a numeric code and a name.
macro_rules! coded {
    ($(#[$head:meta])* $name:ident: $repr:ty {
        $($(#[$doc:meta])* $variant:ident = $code:literal, $text:literal;)*
    }) => {
        $(#[$head])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr($repr)]
        pub enum $name {
            $($(#[$doc])* $variant = $code,)*
        }

        impl $name {
            /// All variants, in order of their codes.
            pub const ALL: &'static [$name] = &[$($name::$variant),*];

            /// Returns the variant with this code.
            pub fn from_code(code: $repr) -> Option<Self> {
                match code {
                    $($code => Some($name::$variant),)*
                    _ => None,
                }
            }

            /// Returns the numeric code.
            pub fn code(self) -> $repr {
                self as $repr
            }

            /// Returns Cassandra's name for the variant.
            pub fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }

            /// Returns the variant with this case-sensitive name.
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($text => Some($name::$variant),)*
                    _ => None,
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.write_str(self.name())
            }
        }
    };
}
pub(super) use coded;

coded! {
    /// The number of replicas that must respond to a request.
    #[derive(Default)]
    Consistency: u16 {
        /// Any node; a stored hint suffices. Writes only.
        Any = 0x0000, "ANY";
        /// One replica.
        #[default]
        One = 0x0001, "ONE";
        /// Two replicas.
        Two = 0x0002, "TWO";
        /// Three replicas.
        Three = 0x0003, "THREE";
        /// A majority of all replicas.
        Quorum = 0x0004, "QUORUM";
        /// All replicas.
        All = 0x0005, "ALL";
        /// A majority of the replicas in the coordinator's data center.
        LocalQuorum = 0x0006, "LOCAL_QUORUM";
        /// A majority of the replicas in every data center. Writes only.
        EachQuorum = 0x0007, "EACH_QUORUM";
        /// Linearizable across all data centers.
        Serial = 0x0008, "SERIAL";
        /// Linearizable within the coordinator's data center.
        LocalSerial = 0x0009, "LOCAL_SERIAL";
        /// One replica in the coordinator's data center.
        LocalOne = 0x000A, "LOCAL_ONE";
        /// Internal to the server; not intended for clients.
        NodeLocal = 0x000B, "NODE_LOCAL";
    }
}

impl Consistency {
    /// Decodes a consistency level, rejecting unknown codes as Cassandra does.
    pub fn decode(code: u16) -> Result<Self> {
        Consistency::from_code(code).ok_or_else(|| {
            WireError::malformed(format!("Unknown code {code} for a consistency level"))
        })
    }

    /// Returns whether this is `SERIAL` or `LOCAL_SERIAL`.
    pub fn is_serial(self) -> bool {
        matches!(self, Consistency::Serial | Consistency::LocalSerial)
    }
}

coded! {
    /// The type of write that failed or timed out. It is encoded by name on the wire.
    WriteType: u8 {
        /// A single-partition write.
        Simple = 0, "SIMPLE";
        /// A logged batch whose batchlog entry was written.
        Batch = 1, "BATCH";
        /// An unlogged batch.
        UnloggedBatch = 2, "UNLOGGED_BATCH";
        /// A counter update.
        Counter = 3, "COUNTER";
        /// The batchlog write of a logged batch.
        BatchLog = 4, "BATCH_LOG";
        /// A conditional write.
        Cas = 5, "CAS";
        /// A materialized view update.
        View = 6, "VIEW";
        /// A write to a table with change data capture.
        Cdc = 7, "CDC";
    }
}

coded! {
    /// The kind of a BATCH (§4.1.7).
    BatchKind: u8 {
        /// Atomic, by way of the batchlog.
        Logged = 0, "LOGGED";
        /// Not atomic across partitions.
        Unlogged = 1, "UNLOGGED";
        /// Counter updates only.
        Counter = 2, "COUNTER";
    }
}
