//! Reading the master keys from files or commands.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use helenus_common::config::Secret;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{Keyring, KeyringDisk, MasterKey};
use helenus_platform::random::Random;

use crate::OpenError;
use crate::config::EncryptionConfig;
use crate::login::superuser::read_password;

const OUTPUT_BYTES_MAX: u64 = 4096;

/// Returns `disk` with a keyring of the configured master keys, or unchanged if there are none.
/// Blocks on disk I/O and on the key commands.
///
/// # Errors
///
/// [`OpenError::MasterKey`] if a key cannot be read or is malformed.
pub fn with_keyring(
    disk: Arc<dyn Disk>,
    random: Arc<dyn Random>,
    config: &EncryptionConfig,
) -> Result<Arc<dyn Disk>, OpenError> {
    let EncryptionConfig { key_file, key_command, previous_key_file, previous_key_command } =
        config;
    let Some(current) = load(&*disk, "key", key_file.as_deref(), key_command.as_ref())? else {
        return Ok(disk);
    };
    let previous =
        load(&*disk, "previous_key", previous_key_file.as_deref(), previous_key_command.as_ref())?;
    let keyring = Arc::new(Keyring::new(current, previous, random));
    Ok(Arc::new(KeyringDisk { disk, keyring }))
}

fn load(
    disk: &dyn Disk,
    name: &str,
    file: Option<&Path>,
    command: Option<&Secret>,
) -> Result<Option<MasterKey>, OpenError> {
    let (setting, text) = match (file, command) {
        (Some(file), _) => {
            (format!("encryption.{name}_file {}", file.display()), read_password(disk, file))
        }
        (None, Some(command)) => (format!("encryption.{name}_command"), run(command.expose())),
        (None, None) => return Ok(None),
    };
    let key = text.and_then(|text| MasterKey::parse(&text).map_err(io::Error::other));
    key.map(Some).map_err(|cause| OpenError::MasterKey { setting, cause })
}

/// Returns the command's output. Its error messages go to the node's standard error.
fn run(command: &str) -> io::Result<String> {
    let mut shell = Command::new("/bin/sh");
    shell.arg("-c").arg(command).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = shell.spawn()?;
    let mut output = String::new();
    let mut result = Ok(0);
    if let Some(stdout) = child.stdout.take() {
        result = stdout.take(OUTPUT_BYTES_MAX).read_to_string(&mut output);
    }
    let status = child.wait()?;
    if !status.success() {
        return Err(io::Error::other(format!("the command failed with {status}")));
    }
    result.map(|_| output)
}
