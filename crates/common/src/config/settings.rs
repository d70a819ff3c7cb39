//! The configuration in effect on a running node.

use parking_lot::Mutex;

use super::{Keys, Section};

/// Reads any key and changes mutable keys, by name.
///
/// A change is pushed to the service that uses the key, so requests never take this lock.
pub struct Settings(Mutex<Box<dyn Applicable + Send>>);

/// A configuration with the function that applies it, without their types.
trait Applicable {
    fn keys(&mut self) -> Keys<'_>;
    fn apply(&self);
}

impl<S: Section, F: Fn(&S)> Applicable for (S, F) {
    fn keys(&mut self) -> Keys<'_> {
        self.0.keys()
    }

    fn apply(&self) {
        (self.1)(&self.0);
    }
}

impl Settings {
    /// Calls `apply`, which passes the mutable keys to their services, now and after each change.
    ///
    /// The calls are serialized. `apply` must neither block nor use these settings.
    pub fn new<S: Section + Send + 'static>(
        config: S,
        apply: impl Fn(&S) + Send + 'static,
    ) -> Settings {
        apply(&config);
        Settings(Mutex::new(Box::new((config, apply))))
    }

    /// Returns the value of the key `name`, in the syntax of `--set`. A secret is redacted.
    ///
    /// # Errors
    ///
    /// Fails on an unknown key.
    pub fn get(&self, name: &str) -> Result<String, String> {
        Ok(self.0.lock().keys().by_name(name)?.value.show())
    }

    /// Changes the key `name` until the node restarts. `value` has the syntax of `--set`.
    ///
    /// # Errors
    ///
    /// Fails without effect if the key is unknown or not mutable, or the value is invalid.
    pub fn set(&self, name: &str, value: &str) -> Result<(), String> {
        let mut config = self.0.lock();
        if !config.keys().by_name(name)?.is_mutable {
            return Err(format!("{name} cannot be changed while the node is running"));
        }
        config.keys().set(name, value)?;
        config.apply();
        Ok(())
    }

    /// Returns every key with its value. Secrets are redacted.
    pub fn values(&self) -> Vec<(&'static str, String)> {
        self.0.lock().keys().values()
    }
}
