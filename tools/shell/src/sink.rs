//! Shell output (terminal, pipe or CAPTURE file), and the pager prompt.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};

use crossterm::event::{Event, KeyCode, KeyEventKind, KeyModifiers, read};
use crossterm::terminal;

use super::error::ShellError;
use super::user_file::private_file;

/// The destination of query output.
#[derive(Debug)]
pub(super) struct Sink {
    capture: Option<(PathBuf, BufWriter<File>)>,
    stdout_is_terminal: bool,
}

impl Sink {
    /// Creates a sink that writes to standard output.
    pub(super) fn new() -> Self {
        Sink { capture: None, stdout_is_terminal: io::stdout().is_terminal() }
    }

    /// Returns whether query output goes to a terminal.
    pub(super) fn is_terminal(&self) -> bool {
        self.stdout_is_terminal && self.capture.is_none()
    }

    /// Returns the terminal width in columns, or 80 if it is unknown.
    pub(super) fn terminal_width(&self) -> usize {
        let size = self.stdout_is_terminal.then(terminal::size).and_then(Result::ok);
        size.map_or(80, |(columns, _)| usize::from(columns.max(20)))
    }

    /// Returns the path of the capture file, if any.
    pub(super) fn capture_path(&self) -> Option<&Path> {
        self.capture.as_ref().map(|(path, _)| path.as_path())
    }

    /// Starts appending query output to `path`.
    pub(super) fn start_capture(&mut self, path: &Path) -> Result<(), ShellError> {
        let file = private_file().create(true).append(true).open(path);
        let file = file.map_err(|error| ShellError::file(path, error))?;
        self.capture = Some((path.to_owned(), BufWriter::new(file)));
        Ok(())
    }

    /// Flushes and closes the capture file.
    pub(super) fn stop_capture(&mut self) -> Result<(), ShellError> {
        let Some((path, mut file)) = self.capture.take() else { return Ok(()) };
        file.flush().map_err(|error| ShellError::file(&path, error))
    }

    /// Writes query output to the capture file or standard output.
    pub(super) fn write_result(&mut self, text: &str) -> Result<(), ShellError> {
        match &mut self.capture {
            Some((path, file)) => {
                let write_result = file.write_all(text.as_bytes()).and_then(|()| file.flush());
                write_result.map_err(|error| ShellError::file(path, error))
            }
            None => Self::print(text),
        }
    }

    /// Like [`Self::write_result`], for text whose only control sequences are the shell's colors.
    pub(super) fn write_colored(&mut self, text: &str) -> Result<(), ShellError> {
        if self.capture.is_some() { self.write_result(text) } else { Self::print_unescaped(text) }
    }

    /// Writes a message to standard output, bypassing capture.
    pub(super) fn print(text: &str) -> Result<(), ShellError> {
        Self::write_to(&mut helenus_client::terminal::stdout(), text)
    }

    /// Like [`Self::print`], for the shell's own control sequences.
    pub(super) fn print_unescaped(text: &str) -> Result<(), ShellError> {
        Self::write_to(&mut io::stdout(), text)
    }

    fn write_to(out: &mut dyn Write, text: &str) -> Result<(), ShellError> {
        let write_result = out.write_all(text.as_bytes()).and_then(|()| out.flush());
        write_result.map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => ShellError::OutputClosed,
            _ => ShellError::Output(error),
        })
    }
}

/// Prompts for the next page. Returns `false` for `q`, Escape, Ctrl-C and Ctrl-D.
pub(super) fn prompt_more() -> Result<bool, ShellError> {
    terminal::enable_raw_mode().map_err(ShellError::RawMode)?;
    let _raw = RawModeGuard;
    Sink::print("---MORE---")?;
    let proceed = loop {
        let Event::Key(key) = read().map_err(ShellError::Terminal)? else { continue };
        match (key.code, key.modifiers) {
            _ if key.kind == KeyEventKind::Release => {}
            (KeyCode::Char('q' | 'Q'), _) | (KeyCode::Esc, _) => break false,
            (KeyCode::Char('c' | 'd'), KeyModifiers::CONTROL) => break false,
            (KeyCode::Enter | KeyCode::Char(_) | KeyCode::PageDown | KeyCode::Down, _) => {
                break true;
            }
            _ => {}
        }
    };
    Sink::print_unescaped("\r          \r")?;
    Ok(proceed)
}

/// Keeps the terminal in raw mode until dropped.
struct RawModeGuard;

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        // Best effort: `drop` cannot report the error.
        drop(terminal::disable_raw_mode());
    }
}
