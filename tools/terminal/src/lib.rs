//! Connection options and progress reporting shared by the commands of the `helenus` binary.

mod connection;
mod file;
mod progress;

pub use connection::{
    ConnectionArgs, ConnectionArgsError, DEFAULT_PORT, Host, consistency_names, parse_consistency,
    prompt_password, read_password,
};
pub use file::{ReadTextError, read_text, read_text_from};
pub use progress::{Progress, counted};
