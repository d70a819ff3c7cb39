//! Connection options and progress reporting shared by the commands of the `helenus` binary.

mod connection;
mod file;
mod progress;

pub use connection::{
    ConnectionArgs, DEFAULT_PORT, Endpoint, Host, parse_consistency, prompt_password, read_password,
};
pub use file::read_text;
pub use progress::Progress;
