//! The syntax and bounds of configuration values. All bounds are inclusive.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::units::{format_duration, format_size, parse_duration, parse_number, parse_size};

const AUTO: &str = "auto";
const DISABLED: &str = "-1";
/// Displayed in place of a secret.
pub const REDACTED: &str = "<redacted>";

/// The text form and the valid values of a key of type `T`.
pub trait Format<T> {
    /// Describes the valid values, as in "'x' is not *an IP address*".
    fn valid_values(&self) -> String;

    /// Parses `text` into `value`. If it is invalid, returns `None` and leaves `value` unchanged.
    fn set(&self, value: &mut T, text: &str) -> Option<()>;

    /// Formats `value` in the syntax that [`Format::set`] accepts.
    fn show(&self, value: &T) -> String;

    /// Like [`Format::show`], but does not redact a secret. The result must not be displayed.
    fn expose(&self, value: &T) -> String {
        self.show(value)
    }

    /// Returns whether the value is a string in TOML.
    fn is_quoted(&self, _value: &T) -> bool {
        true
    }
}

/// `true` or `false`.
#[derive(Clone, Copy)]
pub struct Switch;

impl Format<bool> for Switch {
    fn valid_values(&self) -> String {
        "true or false".to_owned()
    }

    fn set(&self, value: &mut bool, text: &str) -> Option<()> {
        *value = text.parse().ok()?;
        Some(())
    }

    fn show(&self, value: &bool) -> String {
        value.to_string()
    }

    fn is_quoted(&self, _: &bool) -> bool {
        false
    }
}

/// An integer from a minimum to a maximum.
#[derive(Clone, Copy)]
pub struct Number(pub u64, pub u64);

impl<T: TryFrom<u64> + ToString> Format<T> for Number {
    fn valid_values(&self) -> String {
        format!("an integer from {} to {}", self.0, self.1)
    }

    fn set(&self, value: &mut T, text: &str) -> Option<()> {
        let number = parse_number(text).filter(|number| (self.0..=self.1).contains(number))?;
        *value = T::try_from(number).ok()?;
        Some(())
    }

    fn show(&self, value: &T) -> String {
        value.to_string()
    }

    fn is_quoted(&self, _: &T) -> bool {
        false
    }
}

/// A number from 0 to 1.
#[derive(Clone, Copy)]
pub struct Fraction;

impl Format<f64> for Fraction {
    fn valid_values(&self) -> String {
        "a number from 0 to 1".to_owned()
    }

    fn set(&self, value: &mut f64, text: &str) -> Option<()> {
        *value = text.parse().ok().filter(|fraction| (0.0..=1.0).contains(fraction))?;
        Some(())
    }

    fn show(&self, value: &f64) -> String {
        value.to_string()
    }

    fn is_quoted(&self, _: &f64) -> bool {
        false
    }
}

/// A size in bytes, from a minimum to a maximum.
#[derive(Clone, Copy)]
pub struct Size(pub u64, pub u64);

impl<T: Copy + TryFrom<u64> + TryInto<u64>> Format<T> for Size {
    fn valid_values(&self) -> String {
        let min = format_size(self.0);
        let max = format_size(self.1);
        format!("a size from {min} to {max} (B, KiB, MiB, GiB, TiB)")
    }

    fn set(&self, value: &mut T, text: &str) -> Option<()> {
        let bytes = parse_size(text).filter(|bytes| (self.0..=self.1).contains(bytes))?;
        *value = T::try_from(bytes).ok()?;
        Some(())
    }

    fn show(&self, value: &T) -> String {
        format_size((*value).try_into().unwrap_or(u64::MAX))
    }
}

/// Bytes per second, from a minimum to a maximum. The `/s` suffix is optional.
#[derive(Clone, Copy)]
pub struct Rate(pub u64, pub u64);

impl Format<u64> for Rate {
    fn valid_values(&self) -> String {
        format!("a rate from {} to {}", self.show(&self.0), self.show(&self.1))
    }

    fn set(&self, value: &mut u64, text: &str) -> Option<()> {
        Size(self.0, self.1).set(value, text.strip_suffix("/s").unwrap_or(text))
    }

    fn show(&self, value: &u64) -> String {
        match *value {
            0 => "0".to_owned(),
            bytes => format!("{}/s", format_size(bytes)),
        }
    }
}

/// A duration from a minimum to a maximum.
#[derive(Clone, Copy)]
pub struct Time(pub Duration, pub Duration);

impl Format<Duration> for Time {
    fn valid_values(&self) -> String {
        let min = format_duration(self.0);
        let max = format_duration(self.1);
        format!("a duration from {min} to {max} (ns, us, ms, s, m, h, d)")
    }

    fn set(&self, value: &mut Duration, text: &str) -> Option<()> {
        *value = parse_duration(text).filter(|time| (self.0..=self.1).contains(time))?;
        Some(())
    }

    fn show(&self, value: &Duration) -> String {
        format_duration(*value)
    }
}

/// One of the named values. A value with several names is shown by the first.
#[derive(Clone, Copy)]
pub struct Choice<T: 'static>(pub &'static [(&'static str, T)]);

impl<T: Copy + PartialEq> Format<T> for Choice<T> {
    fn valid_values(&self) -> String {
        let names: Vec<&str> = self.0.iter().map(|(name, _)| *name).collect();
        format!("one of {}", names.join(", "))
    }

    fn set(&self, value: &mut T, text: &str) -> Option<()> {
        *value = self.0.iter().find(|(name, _)| *name == text)?.1;
        Some(())
    }

    fn show(&self, value: &T) -> String {
        let choice = self.0.iter().find(|(_, choice)| choice == value);
        debug_assert!(choice.is_some(), "every value has a name");
        choice.map_or("", |(name, _)| *name).to_owned()
    }
}

/// A limit in the inner format, or `-1` to disable it, which is stored as `u64::MAX`.
#[derive(Clone, Copy)]
pub struct OrDisabled<F>(pub F);

impl<F: Format<u64>> Format<u64> for OrDisabled<F> {
    fn valid_values(&self) -> String {
        format!("{}, or {DISABLED} to disable", self.0.valid_values())
    }

    fn set(&self, value: &mut u64, text: &str) -> Option<()> {
        if text != DISABLED {
            return self.0.set(value, text);
        }
        *value = u64::MAX;
        Some(())
    }

    fn show(&self, value: &u64) -> String {
        if *value == u64::MAX { DISABLED.to_owned() } else { self.0.show(value) }
    }

    fn is_quoted(&self, value: &u64) -> bool {
        *value != u64::MAX && self.0.is_quoted(value)
    }
}

/// A size that a server can derive from its memory. Convert a `usize` to get a fixed size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AutoSize {
    /// The size in effect.
    pub bytes: usize,
    /// Whether a server replaces `bytes` when it starts.
    pub is_auto: bool,
}

impl From<usize> for AutoSize {
    fn from(bytes: usize) -> AutoSize {
        AutoSize { bytes, is_auto: false }
    }
}

/// A size, or `auto`.
#[derive(Clone, Copy)]
pub struct Auto(pub Size);

impl Format<AutoSize> for Auto {
    fn valid_values(&self) -> String {
        format!("{}, or {AUTO}", Format::<usize>::valid_values(&self.0))
    }

    fn set(&self, value: &mut AutoSize, text: &str) -> Option<()> {
        if text != AUTO {
            self.0.set(&mut value.bytes, text)?;
        }
        value.is_auto = text == AUTO;
        Some(())
    }

    fn show(&self, value: &AutoSize) -> String {
        if value.is_auto { AUTO.to_owned() } else { self.0.show(&value.bytes) }
    }
}

/// A duration, or `auto`, which is stored as `None`.
#[derive(Clone, Copy)]
pub struct AutoTime(pub Time);

impl Format<Option<Duration>> for AutoTime {
    fn valid_values(&self) -> String {
        format!("{}, or {AUTO}", self.0.valid_values())
    }

    fn set(&self, value: &mut Option<Duration>, text: &str) -> Option<()> {
        let mut time = Duration::ZERO;
        if text != AUTO {
            self.0.set(&mut time, text)?;
        }
        *value = (text != AUTO).then_some(time);
        Some(())
    }

    fn show(&self, value: &Option<Duration>) -> String {
        value.map_or(AUTO.to_owned(), |time| self.0.show(&time))
    }
}

/// Splits a comma-separated list, skipping empty items.
pub fn list_items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// A string with a syntax of its own.
pub struct Custom<T> {
    /// See [`Format::valid_values`].
    pub valid_values: &'static str,
    /// Parses a value. Returns `None` if it is invalid.
    pub parse: fn(&str) -> Option<T>,
    /// Formats a value.
    pub show: fn(&T) -> String,
}

impl<T> Format<T> for Custom<T> {
    fn valid_values(&self) -> String {
        self.valid_values.to_owned()
    }

    fn set(&self, value: &mut T, text: &str) -> Option<()> {
        *value = (self.parse)(text)?;
        Some(())
    }

    fn show(&self, value: &T) -> String {
        (self.show)(value)
    }
}

/// Parses a value for which the empty string means "not set". Returns `None` if it is invalid.
pub fn parse_optional<T>(text: &str, parse: fn(&str) -> Option<T>) -> Option<Option<T>> {
    if text.is_empty() { Some(None) } else { parse(text).map(Some) }
}

/// Formats a value that is not set as the empty string.
pub fn format_optional<T: ToString>(value: &Option<T>) -> String {
    value.as_ref().map(T::to_string).unwrap_or_default()
}

/// 1 to 255 printable characters.
pub const NAME: Custom<String> = Custom {
    valid_values: "1 to 255 printable characters",
    parse: |text| {
        let is_name = (1..=255).contains(&text.len()) && !text.chars().any(char::is_control);
        is_name.then(|| text.to_owned())
    },
    show: String::clone,
};

/// An IP address.
pub const ADDRESS: Custom<IpAddr> = Custom {
    valid_values: "an IP address",
    parse: |text| text.parse().ok(),
    show: IpAddr::to_string,
};

/// A file or directory path.
///
/// Errors and listings show paths, so a URL or the contents of a PEM file is not accepted as one.
pub const PATH: Custom<PathBuf> = Custom {
    valid_values: "a path",
    parse: |text| {
        let is_path = !text.is_empty() && !text.contains("://") && !text.contains("-----BEGIN");
        is_path.then(|| text.into())
    },
    show: |path| path.display().to_string(),
};

/// A file or directory path, or empty.
pub const OPTIONAL_PATH: Custom<Option<PathBuf>> = Custom {
    valid_values: "a path, or empty",
    parse: |text| parse_optional(text, PATH.parse),
    show: |path| path.as_ref().map(PATH.show).unwrap_or_default(),
};

/// Formats the path of a secret's file, for the error that it cannot be read.
///
/// The secret itself may have been given in place of its file, so the path is redacted unless it
/// starts with `/`, `./` or `../`.
pub fn show_secret_path(path: &Path) -> String {
    if path.has_root() || path.starts_with(".") || path.starts_with("..") {
        return path.display().to_string();
    }
    format!("{REDACTED} (a relative path)")
}

/// A password, or empty. Its value is never displayed.
pub const SECRET: SecretFormat = SecretFormat("a password, or empty");

/// A [`Secret`], or empty, with the description of its valid values.
#[derive(Clone, Copy)]
pub struct SecretFormat(pub &'static str);

impl Format<Option<Secret>> for SecretFormat {
    fn valid_values(&self) -> String {
        self.0.to_owned()
    }

    fn set(&self, value: &mut Option<Secret>, text: &str) -> Option<()> {
        // Reusing the output of `helenus config` must not set a well-known secret.
        *value = parse_optional(text, |text| (text != REDACTED).then(|| Secret::new(text)))?;
        Some(())
    }

    fn show(&self, value: &Option<Secret>) -> String {
        value.as_ref().map_or("", |_| REDACTED).to_owned()
    }

    fn expose(&self, value: &Option<Secret>) -> String {
        value.as_ref().map_or("", Secret::expose).to_owned()
    }
}

/// A string that is never formatted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps `value`.
    pub fn new(value: impl Into<String>) -> Secret {
        Secret(value.into())
    }

    /// Returns the secret value.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(REDACTED)
    }
}
