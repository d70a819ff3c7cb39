//! Master keys, and the data keys that they wrap.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;

use super::cipher::{KEY_BYTES, Key};
use super::{EncryptionHeader, FileCipher, KeyError, KeyId, TAG_BYTES};
use crate::codec::{CodecError, Put, Reader};
use crate::random::Random;

const WRAP_LABEL: &[u8] = b"helenus data key";

/// The operator's key. It encrypts only data keys, and is never stored.
pub struct MasterKey(Key);

impl MasterKey {
    /// Parses 64 hexadecimal digits, ignoring the white space around them.
    ///
    /// # Errors
    ///
    /// [`KeyError::InvalidMasterKey`], which does not quote the text.
    pub fn parse(text: &str) -> Result<MasterKey, KeyError> {
        let digits = text.trim().chars().map(|character| character.to_digit(16));
        let digits: Vec<u32> = digits.collect::<Option<_>>().ok_or(KeyError::InvalidMasterKey)?;
        if digits.len() != 2 * KEY_BYTES {
            return Err(KeyError::InvalidMasterKey);
        }
        let mut bytes = [0; KEY_BYTES];
        for (byte, [high, low]) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
            *byte = (high << 4 | low) as u8;
        }
        Ok(MasterKey(Key::new(bytes)))
    }
}

/// A data key, encrypted by a master key. It is safe to store next to the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrappedKey {
    id: KeyId,
    /// Names the master key.
    header: EncryptionHeader,
    sealed: [u8; KEY_BYTES],
    tag: [u8; TAG_BYTES],
}

impl WrappedKey {
    /// The encoded size.
    pub const BYTES: usize = 8 + EncryptionHeader::BYTES + KEY_BYTES + TAG_BYTES;

    /// Returns the id of the data key.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the id of the master key that wraps it.
    pub fn master(&self) -> KeyId {
        self.header.key
    }

    /// Encodes the key.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(WrappedKey::BYTES);
        out.put_u64_le(self.id.0);
        self.header.encode(&mut out);
        out.put_bytes(&self.sealed);
        out.put_bytes(&self.tag);
        out
    }

    /// Decodes a key without authenticating it.
    ///
    /// # Errors
    ///
    /// Fails unless there are exactly [`WrappedKey::BYTES`].
    pub fn decode(bytes: &[u8]) -> Result<WrappedKey, CodecError> {
        let mut reader = Reader::new(bytes);
        if bytes.len() != WrappedKey::BYTES {
            return Err(reader.error("a wrapped key of 96 bytes"));
        }
        let id = KeyId(reader.u64_le()?);
        let header = EncryptionHeader::decode(&mut reader)?;
        Ok(WrappedKey { id, header, sealed: reader.array()?, tag: reader.array()? })
    }
}

/// The master keys of a process, and the data keys that it has unwrapped.
pub struct Keyring {
    current: MasterKey,
    /// Only unwraps.
    previous: Option<MasterKey>,
    random: Arc<dyn Random>,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    /// The cluster's data keys, oldest first. The last one encrypts new files.
    installed: Vec<WrappedKey>,
    /// Those, and the keys of other clusters' backups.
    readable: BTreeMap<KeyId, Key>,
}

impl Keyring {
    /// Creates a keyring without data keys, which encrypts nothing yet.
    pub fn new(current: MasterKey, previous: Option<MasterKey>, random: Arc<dyn Random>) -> Self {
        Keyring { current, previous, random, state: RwLock::default() }
    }

    /// Returns the id of the current master key.
    pub fn master_key(&self) -> KeyId {
        self.current.0.id
    }

    /// Returns the data key of new files, or `None` if they are not encrypted.
    pub fn active_key(&self) -> Option<KeyId> {
        self.state.read().installed.last().map(WrappedKey::id)
    }

    /// Returns the keys that were last passed to [`Keyring::install`].
    pub fn installed(&self) -> Vec<WrappedKey> {
        self.state.read().installed.clone()
    }

    /// Returns a random data key, wrapped by the current master key. Does not install it.
    pub fn generate(&self) -> WrappedKey {
        let mut bytes = [0; KEY_BYTES];
        self.random.fill(&mut bytes);
        self.wrap(&Key::new(bytes))
    }

    /// Returns the same data key, wrapped by the current master key.
    ///
    /// # Errors
    ///
    /// Fails if the key is not in the keyring.
    pub fn rewrap(&self, id: KeyId) -> Result<WrappedKey, KeyError> {
        Ok(self.wrap(&self.data_key(id)?))
    }

    /// Sets the cluster's data keys. New files are encrypted with the last one.
    ///
    /// # Errors
    ///
    /// Fails, without changing the key of new files, if any cannot be unwrapped.
    pub fn install(&self, keys: &[WrappedKey]) -> Result<(), KeyError> {
        for key in keys {
            self.import(key)?;
        }
        self.state.write().installed = keys.to_vec();
        Ok(())
    }

    /// Makes the files of a data key readable.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be unwrapped.
    pub fn import(&self, wrapped: &WrappedKey) -> Result<(), KeyError> {
        let required = wrapped.master();
        let mut masters = std::iter::once(&self.current).chain(&self.previous);
        let Some(master) = masters.find(|master| master.0.id == required) else {
            return Err(KeyError::WrongMasterKey { required, configured: self.master_key() });
        };
        let mut bytes = wrapped.sealed;
        let cipher = master.0.cipher(wrapped.header.salt);
        let is_authentic = cipher.open(0, WRAP_LABEL, wrapped.tag, &mut bytes).is_ok();
        let key = Key::new(bytes);
        if !is_authentic || key.id != wrapped.id {
            return Err(KeyError::InvalidWrappedKey(wrapped.id));
        }
        self.state.write().readable.insert(key.id, key);
        Ok(())
    }

    pub(super) fn new_cipher(&self) -> Option<FileCipher> {
        let state = self.state.read();
        let key = state.readable.get(&state.installed.last()?.id);
        assert!(key.is_some(), "installed keys are readable");
        Some(key?.new_cipher(self.random.as_ref()))
    }

    pub(super) fn cipher(&self, header: &EncryptionHeader) -> Result<FileCipher, KeyError> {
        Ok(self.data_key(header.key)?.cipher(header.salt))
    }

    fn data_key(&self, id: KeyId) -> Result<Key, KeyError> {
        self.state.read().readable.get(&id).cloned().ok_or(KeyError::UnknownDataKey(id))
    }

    fn wrap(&self, key: &Key) -> WrappedKey {
        let cipher = self.current.0.new_cipher(self.random.as_ref());
        let mut sealed = key.bytes;
        let tag = cipher.seal(0, WRAP_LABEL, &mut sealed);
        WrappedKey { id: key.id, header: cipher.header(), sealed, tag }
    }
}
