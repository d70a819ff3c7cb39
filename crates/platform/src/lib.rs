//! Platform abstractions: traits for clock, randomness, tasks, disk and network, each with a real
//! and a simulated implementation. Also channels, bounds-checked byte codecs and histograms.

pub mod channel;
pub mod checksum;
pub mod clock;
pub mod codec;
pub mod cpu;
pub mod decaying_histogram;
pub mod disk;
pub mod fork;
pub mod histogram;
pub mod murmur3;
pub mod net;
pub mod open_files;
pub mod pool;
pub mod random;
pub mod runtime;
pub mod signal;
pub mod stop;
