//! The synchronous form of the change stream.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_platform::runtime::block_on;

use super::{Checkpoint, Event, Lag, Location, Start};
use crate::blocking::Session;
use crate::error::Result;

impl Session {
    /// Blocking version of [`Session::change_log`](crate::Session::change_log).
    #[must_use]
    pub fn change_log(&self, keyspace: &str, table: &str) -> ChangeLog {
        ChangeLog(crate::Session::from(self.clone()).change_log(keyspace, table))
    }
}

/// A blocking wrapper around [`ChangeLog`](super::ChangeLog), with the same methods and errors.
#[derive(Clone, Debug)]
pub struct ChangeLog(super::ChangeLog);

impl ChangeLog {
    /// Blocking version of [`ChangeLog::read`](super::ChangeLog::read).
    pub fn read(&self, start: Start) -> Result<ChangeStream> {
        block_on(self.0.read(start)).map(ChangeStream)
    }

    /// Blocking version of [`ChangeLog::subscribe`](super::ChangeLog::subscribe).
    pub fn subscribe(&self, consumer: &str, start: Start) -> Result<ChangeStream> {
        block_on(self.0.subscribe(consumer, start)).map(ChangeStream)
    }

    /// Blocking version of [`ChangeLog::consumers`](super::ChangeLog::consumers), which also
    /// measures the lag of each.
    pub fn consumers(&self) -> Result<Vec<(Checkpoint, Lag)>> {
        let with_lag =
            |checkpoint: Checkpoint| block_on(checkpoint.lag()).map(|lag| (checkpoint, lag));
        block_on(self.0.consumers())?.into_iter().map(with_lag).collect()
    }

    /// Blocking version of [`ChangeLog::reset`](super::ChangeLog::reset).
    pub fn reset(&self, consumer: &str) -> Result<()> {
        block_on(self.0.reset(consumer))
    }
}

/// An endless iterator over the events of a [`ChangeStream`](super::ChangeStream).
#[derive(Debug)]
pub struct ChangeStream(super::ChangeStream);

impl ChangeStream {
    /// Returns the next event, or `None` if there is none within `timeout`.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Event>> {
        let source = self.0.log().source.clone();
        // The timer is created only if no event is buffered.
        let timer = pin!(async { source.sleep(timeout).await });
        match block_on(select(pin!(self.0.next()), timer)) {
            Either::Left((event, _)) => event.transpose(),
            Either::Right((elapsed, _)) => elapsed.map(|()| None),
        }
    }

    /// [Commits](Checkpoint::commit) the position after the events returned so far.
    pub fn commit(&self) -> Result<()> {
        block_on(self.0.checkpoint().commit())
    }

    /// Returns the [lag](Checkpoint::lag) of the position after the events returned so far.
    pub fn lag(&self) -> Result<Lag> {
        block_on(self.0.checkpoint().lag())
    }

    /// See [`ChangeStream::is_resumed`](super::ChangeStream::is_resumed).
    #[must_use]
    pub fn is_resumed(&self) -> bool {
        self.0.is_resumed()
    }

    /// See [`ChangeStream::undecodable`](super::ChangeStream::undecodable).
    #[must_use]
    pub fn undecodable(&self) -> Option<Location> {
        self.0.undecodable()
    }

    /// See [`ChangeStream::skip_undecodable`](super::ChangeStream::skip_undecodable).
    pub fn skip_undecodable(&mut self) {
        self.0.skip_undecodable();
    }

    /// Blocking version of [`ChangeStream::rewind`](super::ChangeStream::rewind).
    pub fn rewind(&mut self) -> Result<i64> {
        block_on(self.0.rewind())
    }
}

impl Iterator for ChangeStream {
    type Item = Result<Event>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(self.0.next())
    }
}
