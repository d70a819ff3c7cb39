//! The declaration of a key, and access to the keys of a section by name.

use super::format::REDACTED;
use super::{ConfigError, Format, Section};
use crate::suggest::edit_distance;

/// The longest rejected value that an error shows. Generated secrets and keys are longer.
const QUOTED_VALUE_BYTES_MAX: usize = 15;

/// Declares the key `name`, which is `section.name` or a bare name.
pub fn key<F>(name: &'static str, format: F) -> Declaration<F> {
    Declaration { name, format, is_mutable: false }
}

/// The name, format and mutability of a key.
#[must_use]
pub struct Declaration<F> {
    name: &'static str,
    format: F,
    is_mutable: bool,
}

impl<F> Declaration<F> {
    /// Lets [`Settings`](super::Settings) change the key on a running node. Every value of its
    /// format must be valid regardless of the keys that are not mutable.
    pub fn mutable(self) -> Self {
        Declaration { is_mutable: true, ..self }
    }

    /// Adds the key to `keys`, with the description `help` and its value in `field`.
    pub fn bind<'a, T>(self, help: &str, field: &'a mut T, keys: &mut Keys<'a>)
    where
        F: Format<T> + 'a,
    {
        let Declaration { name, format, is_mutable } = self;
        let value = Box::new(Field { format, field });
        keys.keys.push(Key { name, help: help.to_owned(), is_mutable, value, location: None });
    }
}

/// Declares a field that is itself a [`Section`].
pub struct Nested;

impl Nested {
    /// Adds the keys of `section` to `keys`.
    pub fn bind<'a>(self, _help: &str, section: &'a mut dyn Section, keys: &mut Keys<'a>) {
        let nested = section.keys();
        keys.keys.extend(nested.keys);
        keys.conflicts.extend(nested.conflicts);
    }
}

/// Like [`Nested`], and makes every key of the section [mutable](Declaration::mutable).
pub struct MutableNested;

impl MutableNested {
    /// Adds the keys of `section` to `keys`.
    pub fn bind<'a>(self, help: &str, section: &'a mut dyn Section, keys: &mut Keys<'a>) {
        let first = keys.keys.len();
        Nested.bind(help, section, keys);
        for key in &mut keys.keys[first..] {
            key.is_mutable = true;
        }
    }
}

/// A field with its [`Format`], without their types.
pub(super) trait Value {
    fn valid_values(&self) -> String;
    fn set(&mut self, text: &str) -> Option<()>;
    fn show(&self) -> String;
    fn expose(&self) -> String;
    fn is_quoted(&self) -> bool;
}

struct Field<'a, T, F> {
    format: F,
    field: &'a mut T,
}

impl<T, F: Format<T>> Value for Field<'_, T, F> {
    fn valid_values(&self) -> String {
        self.format.valid_values()
    }

    fn set(&mut self, text: &str) -> Option<()> {
        self.format.set(self.field, text)
    }

    fn show(&self) -> String {
        self.format.show(self.field)
    }

    fn expose(&self) -> String {
        self.format.expose(self.field)
    }

    fn is_quoted(&self) -> bool {
        self.format.is_quoted(self.field)
    }
}

pub(super) struct Key<'a> {
    pub(super) name: &'static str,
    pub(super) help: String,
    pub(super) is_mutable: bool,
    pub(super) value: Box<dyn Value + 'a>,
    /// The file and line, option or variable that last set the key since it was bound.
    location: Option<String>,
}

impl Key<'_> {
    pub(super) fn set(&mut self, text: &str) -> Result<(), String> {
        if self.value.set(text).is_none() {
            let value = quote_value(self.name, text);
            return Err(format!("{}: {value} is not {}", self.name, self.value.valid_values()));
        }
        Ok(())
    }
}

/// Quotes the rejected value of `key` for an error message, unless it may be a secret.
///
/// Rejected input has no known structure, and a URL or a secret may be given to the wrong key. So
/// only a short word or number is shown, and not for the keys that are easily confused with those
/// of secrets.
fn quote_value(key: &str, text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/ ".contains(&byte);
    let is_beside_secret = ["auth.", "encryption.", "secret"].iter().any(|part| key.contains(part));
    if is_beside_secret || text.len() > QUOTED_VALUE_BYTES_MAX || !text.bytes().all(is_plain) {
        return REDACTED.to_owned();
    }
    format!("'{text}'")
}

/// Quotes an unknown key for an error message, unless a value may have run into it.
fn quote_name(name: &str) -> String {
    if !name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"._-".contains(&byte)) {
        return REDACTED.to_owned();
    }
    format!("'{name}'")
}

/// The keys of a [`Section`], which read and write its fields by name.
#[derive(Default)]
pub struct Keys<'a> {
    pub(super) keys: Vec<Key<'a>>,
    conflicts: Vec<String>,
}

impl<'a> Keys<'a> {
    /// Looks up a key. The error suggests the closest match.
    pub(super) fn by_name(&mut self, name: &str) -> Result<&mut Key<'a>, String> {
        let Some(index) = self.keys.iter().position(|key| key.name == name) else {
            let nearest = self.keys.iter().min_by_key(|key| edit_distance(key.name, name));
            let nearest = nearest.map_or("", |key| key.name);
            let name = quote_name(name);
            return Err(format!("unknown key {name}; the closest match is '{nearest}'"));
        };
        Ok(&mut self.keys[index])
    }

    /// Parses `value` and assigns it to `key`.
    ///
    /// # Errors
    ///
    /// Fails on an unknown key, suggesting the closest name, or an invalid value, stating the valid
    /// range.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        self.by_name(key)?.set(value)
    }

    /// Like [`Self::set`], and records `location` as the source of the value.
    ///
    /// # Errors
    ///
    /// See [`Self::set`].
    pub fn set_from(
        &mut self,
        location: String,
        key: &str,
        value: &str,
    ) -> Result<(), ConfigError> {
        let error = |message| ConfigError { location: location.clone(), message };
        let key = self.by_name(key).map_err(error)?;
        key.set(value).map_err(error)?;
        key.location = Some(location);
        Ok(())
    }

    /// Applies a `--set key=value` option.
    ///
    /// # Errors
    ///
    /// See [`Self::set`].
    pub fn set_option(&mut self, option: &str) -> Result<(), ConfigError> {
        let location = "--set".to_string();
        let Some((key, value)) = option.split_once('=') else {
            return Err(ConfigError { location, message: "expected key=value".into() });
        };
        self.set_from(location, key.trim(), value.trim())
    }

    /// Applies environment variables: `HELENUS_SECTION_NAME` sets `section.name`.
    ///
    /// Returns a warning for each `HELENUS_` variable that is not a setting. Kubernetes defines
    /// such variables for every service whose name starts with `helenus`.
    ///
    /// # Errors
    ///
    /// Fails on an invalid value, stating the valid range.
    pub fn set_environment(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Vec<String>, ConfigError> {
        let mut warnings = Vec::new();
        for (variable, value) in variables {
            let Some(suffix) = variable.strip_prefix("HELENUS_") else { continue };
            let variable_suffix = |key: &Key<'_>| key.name.replace('.', "_").to_uppercase();
            let location = format!("environment variable {variable}");
            let Some(key) = self.keys.iter().find(|key| variable_suffix(key) == suffix) else {
                let nearest = self
                    .keys
                    .iter()
                    .map(variable_suffix)
                    .min_by_key(|name| edit_distance(name, suffix));
                let nearest = nearest.unwrap_or_default();
                warnings.push(format!(
                    "ignoring unknown {location}; the closest match is HELENUS_{nearest}"
                ));
                continue;
            };
            // A service named `helenus-http` defines HELENUS_HTTP_PORT=tcp://10.0.0.1:9180.
            if suffix.ends_with("_PORT") && value.starts_with("tcp://") {
                warnings.push(format!("ignoring {location}, which is a service link"));
                continue;
            }
            self.set_from(location, key.name, &value)?;
        }
        Ok(warnings)
    }

    /// Returns every key with its formatted value. Secrets are redacted.
    pub fn values(&self) -> Vec<(&'static str, String)> {
        self.keys.iter().map(|key| (key.name, key.value.show())).collect()
    }

    /// Returns where the keys have been set.
    pub fn into_sources(self) -> Sources {
        Sources(self.keys.into_iter().filter_map(|key| Some((key.name, key.location?))).collect())
    }

    /// Records that the keys of one field contradict each other.
    pub fn add_conflict(&mut self, message: String) {
        self.conflicts.push(message);
    }

    /// Checks the values that the fields had when they were bound.
    ///
    /// # Errors
    ///
    /// Returns the first message given to [`Self::add_conflict`].
    pub fn check_conflicts(self) -> Result<(), String> {
        self.conflicts.into_iter().next().map_or(Ok(()), Err)
    }
}

/// The name of each key that has been set, with its file and line, option or variable.
pub struct Sources(Vec<(&'static str, String)>);

impl Sources {
    /// Returns whether a file, option or variable has set `key`, even to its default.
    pub fn contains(&self, key: &str) -> bool {
        self.0.iter().any(|(name, _)| *name == key)
    }

    /// Appends to `message` the source of each key that it mentions by its full name.
    #[must_use]
    pub fn annotate(&self, message: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_');
        let mut annotated = message.to_owned();
        for (name, location) in &self.0 {
            if message.split(is_separator).any(|word| word == *name) {
                annotated.push_str(&format!("; {location} sets {name}"));
            }
        }
        annotated
    }
}
