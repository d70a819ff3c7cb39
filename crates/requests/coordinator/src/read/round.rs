//! Bookkeeping for one round of page requests. It evaluates the responses, and `executor.rs` acts
//! on the result.

use std::time::Duration;

use bytes::Bytes;
use helenus_storage::model::Slice;
use helenus_storage::replica::{PageRequest, digest};
use smallvec::SmallVec;

use helenus_internode::{Failure, RequestError};
use helenus_replica::failure;
use helenus_replica::read_message::ReadResponse;
use helenus_storage::replica::ScanCounts;

/// Indexes of contacts or of merge inputs.
pub(super) type Indexes = SmallVec<usize, 3>;

/// State of one replica request.
#[derive(Debug)]
pub(super) enum RequestState {
    Pending,
    Page(Slice),
    Digest(u128),
    /// The replica failed or timed out.
    Failed,
}

impl RequestState {
    /// Decodes a remote replica's response, and the work that it reports.
    pub(super) fn from_response(
        payload: &Bytes,
    ) -> Result<(RequestState, ScanCounts), RequestError> {
        match ReadResponse::decode(payload) {
            Ok(ReadResponse::Page(page, scanned)) => {
                Ok((RequestState::Page(Slice::copy(&page)), scanned))
            }
            Ok(ReadResponse::Digest(digest)) => {
                Ok((RequestState::Digest(digest), ScanCounts::default()))
            }
            Err(error) => {
                Err(RequestError::Failed(Failure::new(failure::MALFORMED, error.to_string())))
            }
        }
    }
}

/// One request of a round.
#[derive(Debug)]
pub(super) struct ReplicaPageRequest {
    pub(super) tag: u32,
    /// Index into the subread's contacts.
    pub(super) contact: usize,
    /// The merge input that this request serves. In a digest round, the merge input whose replica
    /// this one replaces.
    pub(super) input: usize,
    pub(super) sent_at: Duration,
    /// Time of the speculative retry. `None` if it was already sent or is disabled.
    pub(super) speculate_at: Option<Duration>,
    pub(super) state: RequestState,
}

impl ReplicaPageRequest {
    pub(super) fn is_pending(&self) -> bool {
        matches!(self.state, RequestState::Pending)
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.state, RequestState::Failed)
    }

    /// Returns the contact and its page, if it has returned one.
    fn page(&self) -> Option<(usize, &Slice)> {
        let RequestState::Page(page) = &self.state else { return None };
        Some((self.contact, page))
    }

    fn has_response(&self) -> bool {
        matches!(self.state, RequestState::Page(_) | RequestState::Digest(_))
    }
}

/// The requests for one page from each merge input.
#[derive(Debug)]
pub(super) struct Round {
    /// Whether all inputs need the same page, so that one returns data and the others digests.
    pub(super) uses_digests: bool,
    pub(super) needed_pages: Vec<PageRequest>,
    pub(super) requests: SmallVec<ReplicaPageRequest, 2>,
    /// Whether a response counts whichever input it was requested for.
    pub(super) counts_any_response: bool,
    /// Inputs whose replica failed or was slow when no spare was left.
    pub(super) inputs_without_spare: Indexes,
}

/// Status of a round.
#[derive(Debug)]
pub(super) enum RoundStatus {
    /// Required responses are still outstanding.
    Waiting,
    /// Enough replicas agree. Holds those contacts and the page.
    Matched(Indexes, Slice),
    /// These replicas disagree.
    Mismatch(Indexes),
    /// All pages arrived. Holds the contact and page for each needed page.
    Pages(Vec<(usize, Slice)>),
    /// The consistency level can no longer be met. Holds the number of responses received.
    Failed(usize),
}

impl Round {
    /// Creates a round. `has_groups` tells whether the replicas form several quorums.
    pub(super) fn new(
        needed_pages: Vec<PageRequest>,
        uses_digests: bool,
        has_groups: bool,
    ) -> Round {
        Round {
            uses_digests,
            needed_pages,
            requests: SmallVec::new(),
            counts_any_response: uses_digests && !has_groups,
            inputs_without_spare: Indexes::new(),
        }
    }

    /// Returns the request whose response serves `input`.
    pub(super) fn response(&self, input: usize) -> Option<&ReplicaPageRequest> {
        self.requests.iter().find(|request| request.input == input && request.has_response())
    }

    pub(super) fn request_mut(&mut self, tag: u32) -> Option<&mut ReplicaPageRequest> {
        self.requests.iter_mut().find(|request| request.tag == tag)
    }

    /// Returns whether another replica has made `request` unnecessary, and its own has not failed.
    pub(super) fn is_redundant(&self, request: &ReplicaPageRequest) -> bool {
        !self.counts_any_response
            && !request.has_failed()
            && self.response(request.input).is_some_and(|other| other.tag != request.tag)
    }

    fn counts(&self, request: &ReplicaPageRequest) -> bool {
        request.has_response() && !self.is_redundant(request)
    }

    /// Returns whether an input whose replicas have all failed may yet take over one from another.
    fn may_free_replica(&self) -> bool {
        let usable = self.requests.iter().filter(|request| !request.has_failed()).count();
        usable >= self.needed_pages.len()
            && self.requests.iter().any(ReplicaPageRequest::is_pending)
    }

    fn requests_for(&self, input: usize) -> impl Iterator<Item = &ReplicaPageRequest> {
        self.requests.iter().filter(move |request| request.input == input)
    }

    /// Evaluates the round, given that `block_for` responses are required.
    pub(super) fn status(&self, block_for: usize) -> RoundStatus {
        if self.uses_digests { self.digest_status(block_for) } else { self.pages_status(block_for) }
    }

    fn digest_status(&self, block_for: usize) -> RoundStatus {
        let responses = self.requests.iter().filter(|request| self.counts(request));
        let received = responses.clone().count();
        let pending = self.requests.iter().filter(|request| request.is_pending()).count();
        if received + pending < block_for {
            return RoundStatus::Failed(received);
        }
        if received < block_for {
            return RoundStatus::Waiting;
        }
        // At most `block_for - 1` digests are requested, so one of these responses is a page.
        let page = responses.clone().find_map(ReplicaPageRequest::page);
        let Some((data_replica, page)) = page else { return RoundStatus::Failed(received) };
        let other_responses = responses.filter(|request| request.contact != data_replica);
        let other_responses = other_responses.take(block_for - 1);
        let expected_digest = digest(page);
        let matches_page = |request: &ReplicaPageRequest| match &request.state {
            RequestState::Page(other) => other == page,
            RequestState::Digest(other) => *other == expected_digest,
            RequestState::Pending | RequestState::Failed => false,
        };
        let all_match = other_responses.clone().all(matches_page);
        let contacts = std::iter::once(data_replica)
            .chain(other_responses.map(|request| request.contact))
            .collect();
        if all_match {
            RoundStatus::Matched(contacts, page.clone())
        } else {
            RoundStatus::Mismatch(contacts)
        }
    }

    fn pages_status(&self, block_for: usize) -> RoundStatus {
        let mut pages = Vec::with_capacity(self.needed_pages.len());
        let mut has_failed = false;
        for page_request in &self.needed_pages {
            let requests = || self.requests_for(page_request.replica);
            match requests().find_map(ReplicaPageRequest::page) {
                Some((contact, page)) => pages.push((contact, page.clone())),
                None => has_failed |= !requests().any(ReplicaPageRequest::is_pending),
            }
        }
        let missing = self.needed_pages.len() - pages.len();
        match (missing, has_failed && !self.may_free_replica()) {
            (0, _) => RoundStatus::Pages(pages),
            (_, true) => RoundStatus::Failed(block_for.saturating_sub(missing)),
            (_, false) => RoundStatus::Waiting,
        }
    }

    /// Returns the response count to report in an error.
    pub(super) fn received(&self, block_for: usize) -> usize {
        if self.uses_digests {
            self.requests.iter().filter(|request| self.counts(request)).count()
        } else {
            let has_page = |page_request: &&PageRequest| {
                self.requests_for(page_request.replica).any(|request| request.page().is_some())
            };
            let received = self.needed_pages.iter().filter(has_page).count();
            block_for.saturating_sub(self.needed_pages.len() - received)
        }
    }

    /// Returns whether any data response has arrived.
    pub(super) fn has_page(&self) -> bool {
        self.requests.iter().any(|request| request.page().is_some())
    }

    /// Returns the earliest speculative retry time among pending requests.
    pub(super) fn next_speculation(&self) -> Option<Duration> {
        let pending = self.requests.iter().filter(|request| request.is_pending());
        pending.filter_map(|request| request.speculate_at).min()
    }
}
