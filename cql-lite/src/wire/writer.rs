//! Incremental response encoding directly into an output buffer.
//!
//! The frame header is written first, then the body, with rows appended cell by cell. Fields that
//! are known only later (body length, row count, warnings) are patched or inserted at the end.
//!
//! A response that must wait midway is moved to its own buffer by [`ResponseWriter::detach`].

use bytes::BytesMut;
use helenus_platform::codec::Put;

use super::frame::{
    Direction, HEADER_BYTES, Opcode, begin_frame, end_frame, flags, set_frame_flags,
    set_frame_opcode,
};
use super::notation::{PutNotation, insert};
use super::response::{
    EncodedColumns, ErrorBody, Prepared, Response, RowsEncoder, SchemaChange, result_kind,
};
use super::version::ProtocolVersion;

/// The state of a partially written response. Offsets are relative to `start`.
#[derive(Debug)]
struct State {
    version: ProtocolVersion,
    stream: i16,
    /// Offset of the frame in the buffer.
    start: usize,
    rows: Option<RowsEncoder>,
    /// Offset of the current row's first cell.
    row_offset: usize,
    warnings: Vec<String>,
    tracing_id: Option<[u8; 16]>,
    keyspace: Option<String>,
}

impl State {
    fn new(version: ProtocolVersion, stream: i16, start: usize) -> Self {
        State {
            version,
            stream,
            start,
            rows: None,
            row_offset: HEADER_BYTES,
            warnings: Vec::new(),
            tracing_id: None,
            keyspace: None,
        }
    }
}

/// Appends one response to a buffer. The opcode is RESULT unless [`ResponseWriter::error`] or
/// [`ResponseWriter::response`] changes it.
#[derive(Debug)]
pub struct ResponseWriter<'a> {
    out: &'a mut BytesMut,
    state: State,
}

/// The metadata of a finished response.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FinishedResponse {
    /// The connection's new keyspace, if the response sets one.
    pub keyspace: Option<String>,
    /// Offset of the frame in the buffer.
    pub start: usize,
}

impl<'a> ResponseWriter<'a> {
    /// Starts a response at the end of `out`.
    pub fn new(out: &'a mut BytesMut, version: ProtocolVersion, stream: i16) -> Self {
        let start = begin_frame(out, version, Direction::Response, stream, Opcode::Result);
        ResponseWriter { out, state: State::new(version, stream, start) }
    }

    /// Returns the protocol version of the response.
    pub fn version(&self) -> ProtocolVersion {
        self.state.version
    }

    /// Returns the number of body bytes written.
    #[inline]
    pub fn body_bytes(&self) -> usize {
        self.out.len() - self.state.start - HEADER_BYTES
    }

    /// Adds a warning. Ignored before v4, which has no warnings.
    pub fn warn(&mut self, warning: impl Into<String>) {
        if self.state.version >= ProtocolVersion::V4 {
            self.state.warnings.push(warning.into());
        }
    }

    /// Sets the tracing session id.
    pub fn tracing_id(&mut self, id: [u8; 16]) {
        self.state.tracing_id = Some(id);
    }

    /// Writes a VOID result.
    pub fn void(&mut self) {
        self.reset_body(Opcode::Result);
        self.out.put_u32_be(result_kind::VOID);
    }

    /// Writes a SET_KEYSPACE result.
    pub fn set_keyspace(&mut self, keyspace: &str) {
        self.reset_body(Opcode::Result);
        self.out.put_u32_be(result_kind::SET_KEYSPACE);
        self.out.put_string(keyspace);
        self.state.keyspace = Some(keyspace.to_owned());
    }

    /// Writes a SCHEMA_CHANGE result.
    pub fn schema_change(&mut self, change: &SchemaChange) {
        self.reset_body(Opcode::Result);
        self.out.put_u32_be(result_kind::SCHEMA_CHANGE);
        change.put(self.state.version, self.out);
    }

    /// Writes a PREPARED result.
    pub fn prepared(&mut self, prepared: &Prepared) {
        self.reset_body(Opcode::Result);
        self.out.put_u32_be(result_kind::PREPARED);
        prepared.put(self.state.version, self.out);
    }

    /// Replaces the body with an error.
    pub fn error(&mut self, error: &ErrorBody) {
        self.reset_body(Opcode::Error);
        error.put(self.state.version, self.out);
    }

    /// Replaces the body with `response`.
    pub fn response(&mut self, response: &Response) {
        self.reset_body(response.opcode());
        response.encode_body(self.state.version, self.out);
    }

    /// Starts a ROWS result. `skip_metadata` is the client's flag; `new_metadata_id` is set if the
    /// client's metadata is stale (v5).
    pub fn begin_rows(
        &mut self,
        columns: &EncodedColumns,
        skip_metadata: bool,
        new_metadata_id: Option<&[u8]>,
    ) {
        debug_assert_eq!(columns.version(), self.state.version);
        self.reset_body(Opcode::Result);
        let start = self.state.start;
        let rows = RowsEncoder::begin(self.out, start, columns, skip_metadata, new_metadata_id);
        self.state.rows = Some(rows);
        self.state.row_offset = self.out.len() - start;
    }

    /// Appends a cell to the current row; `None` is null.
    #[inline]
    pub fn cell(&mut self, value: Option<&[u8]>) {
        self.out.put_bytes_or_null(value);
    }

    /// Completes the current row.
    #[inline]
    pub fn end_row(&mut self) {
        debug_assert!(self.state.rows.is_some());
        if let Some(rows) = &mut self.state.rows {
            rows.end_row();
        }
        self.state.row_offset = self.out.len() - self.state.start;
    }

    /// Discards the cells of the incomplete row.
    pub fn discard_row(&mut self) {
        self.out.truncate(self.state.start + self.state.row_offset);
    }

    /// Returns the number of completed rows.
    pub fn rows(&self) -> u32 {
        self.state.rows.as_ref().map_or(0, RowsEncoder::rows)
    }

    /// Completes the ROWS result, with a paging state if more pages follow.
    pub fn finish_rows(&mut self, paging_state: Option<&[u8]>) {
        self.discard_row();
        if let Some(rows) = self.state.rows.take() {
            rows.finish(self.out, self.state.start, paging_state);
        }
    }

    /// Moves the partial response to its own buffer and removes it from the output buffer. This
    /// writer must not be written to afterwards.
    pub fn detach(&mut self) -> DetachedResponse {
        // Copy, because a split-off slice would keep the whole buffer alive.
        let partial_frame = self.out.get(self.state.start..).unwrap_or_default();
        let spare_bytes = if self.state.rows.is_some() { DETACHED_ROWS_BYTES } else { 0 };
        let mut out = BytesMut::with_capacity(partial_frame.len() + spare_bytes);
        out.extend_from_slice(partial_frame);
        self.out.truncate(self.state.start);
        let placeholder = State::new(self.state.version, self.state.stream, self.out.len());
        let mut state = std::mem::replace(&mut self.state, placeholder);
        state.start = 0;
        DetachedResponse { out, state }
    }

    /// Returns whether the body is empty or has been detached.
    pub fn is_empty(&self) -> bool {
        self.out.len() <= self.state.start + HEADER_BYTES
    }

    /// Removes the response from the buffer.
    pub fn discard(self) {
        self.out.truncate(self.state.start);
    }

    /// Completes the frame. The output is not a valid message until this is called.
    pub fn finish(self) -> FinishedResponse {
        finish(self.out, self.state)
    }

    /// Discards the body and sets a new opcode.
    fn reset_body(&mut self, opcode: Opcode) {
        debug_assert!(self.out.len() >= self.state.start + HEADER_BYTES);
        self.out.truncate(self.state.start + HEADER_BYTES);
        set_frame_opcode(self.out, self.state.start, opcode);
        self.state.rows = None;
        self.state.keyspace = None;
    }
}

/// Unused capacity that a detached response may always retain.
const UNUSED_CAPACITY_MAX: usize = 4 << 10;
/// Space for the first rows of a detached result.
const DETACHED_ROWS_BYTES: usize = 320;

/// A partially written response that owns its buffer.
#[derive(Debug)]
pub struct DetachedResponse {
    out: BytesMut,
    state: State,
}

fn shrink(out: &mut BytesMut) {
    if out.capacity() - out.len() > UNUSED_CAPACITY_MAX.max(out.len() / 8) {
        *out = BytesMut::from(&**out);
    }
}

impl DetachedResponse {
    /// Starts an empty response.
    pub fn new(version: ProtocolVersion, stream: i16) -> Self {
        let mut out = BytesMut::new();
        ResponseWriter::new(&mut out, version, stream).detach()
    }

    /// Returns the stream id.
    pub fn stream(&self) -> i16 {
        self.state.stream
    }

    /// Resumes writing the response.
    pub fn with_writer<T>(&mut self, write: impl FnOnce(&mut ResponseWriter<'_>) -> T) -> T {
        let placeholder = State::new(self.state.version, self.state.stream, 0);
        let state = std::mem::replace(&mut self.state, placeholder);
        let mut writer = ResponseWriter { out: &mut self.out, state };
        let result = write(&mut writer);
        self.state = writer.state;
        result
    }

    /// Returns the buffer's capacity, which may exceed its length.
    pub fn capacity(&self) -> usize {
        self.out.capacity()
    }

    /// Frees excess capacity by copying the contents. Call once writing is complete.
    pub fn shrink(&mut self) {
        shrink(&mut self.out);
    }

    /// Completes the frame, which starts at offset zero. Excess capacity is freed because the frame
    /// may be retained for a long time.
    pub fn finish(mut self) -> (BytesMut, FinishedResponse) {
        let finished = finish(&mut self.out, self.state);
        shrink(&mut self.out);
        (self.out, finished)
    }
}

/// Inserts the body prefix (§2.2: tracing id, then warnings) and fills in the length.
fn finish(out: &mut BytesMut, state: State) -> FinishedResponse {
    let mut prefix = Vec::new();
    let mut frame_flags = 0;
    if let Some(id) = state.tracing_id {
        prefix.put_bytes(&id);
        frame_flags |= flags::TRACING;
    }
    if !state.warnings.is_empty() {
        prefix.put_string_list(&state.warnings);
        frame_flags |= flags::WARNING;
    }
    if frame_flags != 0 {
        insert(out, state.start + HEADER_BYTES, &prefix);
        set_frame_flags(out, state.start, frame_flags);
    }
    end_frame(out, state.start);
    FinishedResponse { keyspace: state.keyspace, start: state.start }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::CqlType;
    use crate::wire::{ColumnSpec, FrameHeader, ResultBody, decode_response};

    fn columns(version: ProtocolVersion) -> EncodedColumns {
        let name = |name: &str| name.to_owned();
        let ty = CqlType::Blob;
        let spec = ColumnSpec { keyspace: name("ks"), table: name("t"), name: name("c"), ty };
        EncodedColumns::new(&[spec], version)
    }

    fn decode(out: &[u8], version: ProtocolVersion) -> crate::wire::ResponseBody {
        let header = FrameHeader::parse(out).unwrap();
        assert_eq!(header.frame_bytes(), out.len());
        assert_eq!(header.stream, 9);
        let opcode = Opcode::from_code(header.opcode).unwrap();
        decode_response(version, header.flags, opcode, &out[HEADER_BYTES..]).unwrap()
    }

    #[test]
    fn rows_warnings_and_paging_state_survive_detach() {
        for version in ProtocolVersion::ALL {
            let mut out = BytesMut::from(&b"before"[..]);
            let mut writer = ResponseWriter::new(&mut out, version, 9);
            writer.begin_rows(&columns(version), false, None);
            writer.cell(Some(b"one"));
            writer.end_row();
            writer.cell(Some(b"discarded"));
            writer.discard_row();
            // Detach the response and continue writing it.
            let mut detached = writer.detach();
            assert!(writer.is_empty());
            detached.with_writer(|writer| {
                writer.cell(Some(b"two"));
                writer.end_row();
                writer.warn("careful");
                writer.tracing_id([7; 16]);
                assert_eq!(writer.rows(), 2);
                writer.finish_rows(Some(b"state"));
            });
            let (bytes, finished) = detached.finish();
            assert_eq!(finished, FinishedResponse::default());
            assert_eq!(&out[..], b"before");
            let body = decode(&bytes, version);
            assert_eq!(body.tracing_id, Some([7; 16]));
            let supports_warnings = version >= ProtocolVersion::V4;
            assert_eq!(body.warnings.len(), usize::from(supports_warnings));
            match body.response {
                Response::Result(ResultBody::Rows(rows)) => {
                    let cells: Vec<_> = rows.iter().map(|row| row[0].unwrap().to_vec()).collect();
                    assert_eq!(cells, [b"one", b"two"]);
                    assert_eq!(rows.metadata.paging_state.as_deref(), Some(&b"state"[..]));
                }
                unexpected => panic!("{unexpected:?}"),
            }
        }
    }

    #[test]
    fn error_replaces_partial_body() {
        let version = ProtocolVersion::V4;
        let mut out = BytesMut::new();
        let mut writer = ResponseWriter::new(&mut out, version, 9);
        writer.begin_rows(&columns(version), true, None);
        writer.cell(None);
        writer.error(&ErrorBody::server("no"));
        writer.finish();
        assert_eq!(decode(&out, version).response, Response::Error(ErrorBody::server("no")));
    }

    #[test]
    fn finish_reports_new_keyspace() {
        let mut out = BytesMut::from(&b"12345"[..]);
        let mut writer = ResponseWriter::new(&mut out, ProtocolVersion::V5, 9);
        writer.set_keyspace("ks");
        let finished = writer.finish();
        assert_eq!(finished, FinishedResponse { keyspace: Some("ks".to_owned()), start: 5 });
    }
}
