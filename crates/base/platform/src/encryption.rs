//! Encryption at rest: master keys, the [`Keyring`] of data keys, and the [`FileCipher`] with which
//! each format seals its contents.
//!
//! ```text
//! master key ──wraps──> data key ──HKDF with the file's salt──> file key ──AES-256-GCM──> blocks
//! ```
//!
//! A format obtains its cipher from [`Disk::keyring`], so code that only passes a disk along cannot
//! omit encryption. docs/format/encryption.md specifies the constructions.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

mod cipher;
mod disk;
mod keyring;
#[cfg(feature = "simulation")]
mod nonce_log;
#[cfg(test)]
mod tests;

use std::fmt;

pub use cipher::{AuthenticationError, EncryptionHeader, FileCipher, TAG_BYTES};
pub use disk::KeyringDisk;
pub use keyring::{Keyring, MasterKey, WrappedKey};
#[cfg(feature = "simulation")]
pub use nonce_log::NonceLog;

use crate::disk::Disk;

/// Identifies a master key or a data key. It is derived from the key and reveals nothing about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(pub u64);

impl fmt::Display for KeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// The reason a key is unavailable. It says nothing about the integrity of the encrypted file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text of a master key is malformed.
    #[error(
        "expected a master key of 64 hexadecimal digits; create one with `openssl rand -hex 32`"
    )]
    InvalidMasterKey,
    /// No master key is configured.
    #[error(
        "the data is encrypted, but no master key is configured: set encryption.key_file or \
         encryption.key_command"
    )]
    NoMasterKey,
    /// A data key is wrapped by a master key that is not configured.
    #[error(
        "wrong master key: the data is encrypted under master key {required}, but the configured \
         key is {configured}; supply the right one as encryption.key_file or, to rotate it, as \
         encryption.previous_key_file"
    )]
    WrongMasterKey {
        /// The master key that wraps it.
        required: KeyId,
        /// The current master key.
        configured: KeyId,
    },
    /// A wrapped data key fails authentication under the master key that it names.
    #[error(
        "the wrapped data key {0} fails authentication, so it was modified; restore it from a copy"
    )]
    InvalidWrappedKey(KeyId),
    /// A file names a data key that is not in the keyring.
    #[error(
        "the data is encrypted with data key {0}, which no configured master key unlocks; supply \
         its master key as encryption.key_file or encryption.previous_key_file"
    )]
    UnknownDataKey(KeyId),
}

/// Returns the data key of new files on `disk`, or `None` if they are not encrypted.
pub fn active_key(disk: &dyn Disk) -> Option<KeyId> {
    disk.keyring()?.active_key()
}

/// Returns a cipher with a new key for one file on `disk`, or `None` if files are not encrypted.
pub fn new_cipher(disk: &dyn Disk) -> Option<FileCipher> {
    disk.keyring()?.new_cipher()
}

/// Returns the cipher of an existing file on `disk`, or `None` if it has no encryption header.
///
/// # Errors
///
/// Fails if the keyring lacks the file's data key.
pub fn existing_cipher(
    disk: &dyn Disk,
    header: Option<&EncryptionHeader>,
) -> Result<Option<FileCipher>, KeyError> {
    let Some(header) = header else { return Ok(None) };
    let keyring = disk.keyring().ok_or(KeyError::NoMasterKey)?;
    keyring.cipher(header).map(Some)
}
