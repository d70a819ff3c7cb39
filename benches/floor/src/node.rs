//! The coordinator and the replica, in one event loop that writes to each socket once per turn.
//!
//! Peers respond in order, so queues take the place of a table of pending requests.

use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{future, io, mem, thread};

use bytes::{Buf, BufMut};
use helenus_platform::signal::WaiterSlot;
use helenus_storage::model::{Entry, LogPosition};
use tokio::net::{TcpListener, TcpStream};

use crate::Result;
use crate::connection::{Connection, Frame};
use crate::store::Store;

const HELENUS_PORT: u16 = 9042;
const CLIENT_PORT: u16 = 9043;
const PEER_PORT: u16 = 7043;

const RESULT: u8 = 0x08;
const EXECUTE: u8 = 0x0a;
const QUORUM: u16 = 4;
const SKIP_METADATA: u8 = 0x02;
const VOID: &[u8] = b"\0\0\0\x01";
/// The start of a result with one row of five blobs.
const ROWS: &[u8] = b"\0\0\0\x02\0\0\0\x01\0\0\0\x05\0\x05bench\0\x09key_value\
    \0\x01a\0\x03\0\x01b\0\x03\0\x01c\0\x03\0\x01d\0\x03\0\x01e\0\x03\0\0\0\x01";

const MUTATION: u8 = 0x80;
const MUTATION_RESPONSE: u8 = 0x81;
const READ: u8 = 0x82;
const READ_RESPONSE: u8 = 0x83;
// Padding gives each message its size in docs/format/internode.md and replica-read.md.
const MUTATION_PADDING: &[u8] = &[0; 24];
const READ_PADDING: &[u8] = &[0; 67];
const READ_RESPONSE_PADDING: &[u8] = &[0; 5];

/// A local write whose response waits for the commit log.
struct PendingWrite {
    connection: usize,
    stream: u16,
    sequence: u32,
    position: LogPosition,
}

struct PendingRead {
    connection: usize,
    stream: u16,
    digest: u128,
    values: Vec<u8>,
}

struct Node<'a> {
    store: Store,
    address: &'a str,
    client_listener: TcpListener,
    peer_listener: TcpListener,
    /// The first two carry this node's requests to its peers.
    connections: Vec<Connection>,
    coordinated_writes: VecDeque<PendingWrite>,
    replicated_writes: VecDeque<PendingWrite>,
    reads: VecDeque<PendingRead>,
    last_sequence: u32,
    /// The latest write that at least one peer has acknowledged.
    acknowledged_sequence: u32,
    unsubmitted: Option<LogPosition>,
    log_waiter: WaiterSlot,
}

/// Serves requests until an error occurs.
pub(crate) async fn serve(store: Store, address: &str, peers: [&str; 2]) -> Result<()> {
    let peer_listener = TcpListener::bind((address, PEER_PORT)).await?;
    let mut connections = Vec::new();
    for peer in peers {
        connections.push(Connection::new(connect(peer, PEER_PORT)?, None)?);
    }
    let mut node = Node {
        store,
        address,
        client_listener: TcpListener::bind((address, CLIENT_PORT)).await?,
        peer_listener,
        connections,
        coordinated_writes: VecDeque::new(),
        replicated_writes: VecDeque::new(),
        reads: VecDeque::new(),
        last_sequence: 0,
        acknowledged_sequence: 0,
        unsubmitted: None,
        log_waiter: WaiterSlot::default(),
    };
    future::poll_fn(|context| {
        node.turn(context)?;
        Poll::Pending
    })
    .await
}

/// Blocks until the other process listens.
fn connect(address: &str, port: u16) -> io::Result<TcpStream> {
    let socket = loop {
        match std::net::TcpStream::connect((address, port)) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                thread::sleep(Duration::from_millis(20));
            }
            result => break result?,
        }
    };
    socket.set_nonblocking(true)?;
    TcpStream::from_std(socket)
}

impl Node<'_> {
    fn turn(&mut self, context: &mut Context<'_>) -> Result<()> {
        self.accept(context)?;
        for index in 0..self.connections.len() {
            if !self.connections[index].is_closed {
                self.receive(index, context)?;
            }
        }
        self.store.engine.watermark_signal().register(&mut self.log_waiter, context.waker());
        self.acknowledge_writes();
        for connection in &mut self.connections {
            connection.flush(context)?;
        }
        if let Some(position) = self.unsubmitted.take() {
            self.store.engine.submit_deferred_writes(position);
        }
        Ok(())
    }

    fn accept(&mut self, context: &mut Context<'_>) -> Result<()> {
        while let Poll::Ready((peer, _)) = self.peer_listener.poll_accept(context)? {
            self.connections.push(Connection::new(peer, None)?);
        }
        while let Poll::Ready((client, _)) = self.client_listener.poll_accept(context)? {
            let index = self.connections.len();
            let upstream = connect(self.address, HELENUS_PORT)?;
            self.connections.push(Connection::new(client, Some(index + 1))?);
            self.connections.push(Connection::new(upstream, Some(index))?);
        }
        Ok(())
    }

    fn receive(&mut self, index: usize, context: &mut Context<'_>) -> Result<()> {
        let connection = &mut self.connections[index];
        connection.receive(context)?;
        if connection.is_closed {
            let other = connection.forward_to.ok_or("a peer has exited")?;
            self.connections[other].is_closed = true;
            return Ok(());
        }
        let mut input = mem::take(&mut connection.input);
        while let Some(frame) = Frame::parse(&input) {
            self.handle(index, &frame)?;
            input.advance(frame.encoded.len());
        }
        self.connections[index].input = input;
        Ok(())
    }

    fn handle(&mut self, connection: usize, frame: &Frame<'_>) -> Result<()> {
        let mut body = frame.body;
        match frame.opcode {
            EXECUTE => self.execute(connection, frame)?,
            MUTATION => {
                let sequence = body.get_u32();
                let position = self.store.write(&body[MUTATION_PADDING.len()..])?;
                self.unsubmitted = Some(position);
                let write = PendingWrite { connection, stream: 0, sequence, position };
                self.replicated_writes.push_back(write);
            }
            MUTATION_RESPONSE => {
                self.acknowledged_sequence = self.acknowledged_sequence.max(body.get_u32());
            }
            READ => {
                let digest = self.store.read(&body[READ_PADDING.len()..], |_| {})?;
                let parts = [&digest.to_be_bytes(), READ_RESPONSE_PADDING];
                self.connections[connection].enqueue(0, READ_RESPONSE, &parts);
            }
            READ_RESPONSE => {
                let read = self.reads.pop_front().ok_or("unexpected digest")?;
                if read.digest != body.get_u128() {
                    return Err("digest mismatch".into());
                }
                let client = &mut self.connections[read.connection];
                client.enqueue(read.stream, RESULT, &[ROWS, &read.values]);
            }
            _ => self.forward(connection, frame)?,
        }
        Ok(())
    }

    fn forward(&mut self, connection: usize, frame: &Frame<'_>) -> Result<()> {
        let target = self.connections[connection].forward_to.ok_or("unknown message")?;
        self.connections[target].output.put_slice(frame.encoded);
        Ok(())
    }

    fn execute(&mut self, connection: usize, frame: &Frame<'_>) -> Result<()> {
        let mut body = frame.body;
        let id_length = body.get_u16();
        body.advance(id_length.into());
        // The driver's own queries use other consistency levels.
        if body.get_u16() != QUORUM {
            return self.forward(connection, frame);
        }
        if body.get_u8() & SKIP_METADATA != 0 {
            return Err("results without metadata are not supported".into());
        }
        let count = usize::from(body.get_u16());
        let mut values: [&[u8]; 6] = [&[]; 6];
        for value in values.iter_mut().take(count) {
            let length = body.get_u32() as usize;
            (*value, body) = body.split_at(length);
        }
        match count {
            1 => self.read(connection, frame.stream, values[0]),
            6 => self.write(connection, frame.stream, &values),
            _ => Err(format!("unknown statement with {count} values").into()),
        }
    }

    fn read(&mut self, connection: usize, stream: u16, key: &[u8]) -> Result<()> {
        self.connections[0].enqueue(0, READ, &[READ_PADDING, key]);
        let mut values = Vec::new();
        let digest = self.store.read(key, |row| {
            values.reserve(2 * row.bytes().len());
            for entry in row.entries() {
                let Ok(Entry::Cell(cell)) = entry else { unreachable!("only cells are written") };
                values.put_u32(cell.value.len() as u32);
                values.put_slice(cell.value);
            }
        })?;
        self.reads.push_back(PendingRead { connection, stream, digest, values });
        Ok(())
    }

    fn write(&mut self, connection: usize, stream: u16, values: &[&[u8]]) -> Result<()> {
        let mutation = self.store.encode_mutation(values[0], &values[1..])?;
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        for peer in &mut self.connections[..2] {
            peer.enqueue(0, MUTATION, &[&sequence.to_be_bytes(), MUTATION_PADDING, &mutation]);
        }
        let position = self.store.write(&mutation)?;
        self.unsubmitted = Some(position);
        self.coordinated_writes.push_back(PendingWrite { connection, stream, sequence, position });
        Ok(())
    }

    fn acknowledge_writes(&mut self) {
        let synced = self.store.engine.acknowledged_position();
        let is_synced = |write: &mut PendingWrite| write.position <= synced;
        while let Some(write) = self.replicated_writes.pop_front_if(is_synced) {
            let sequence = write.sequence.to_be_bytes();
            self.connections[write.connection].enqueue(0, MUTATION_RESPONSE, &[&sequence]);
        }
        let has_quorum = |write: &mut PendingWrite| {
            is_synced(write) && write.sequence <= self.acknowledged_sequence
        };
        while let Some(write) = self.coordinated_writes.pop_front_if(has_quorum) {
            self.connections[write.connection].enqueue(write.stream, RESULT, &[VOID]);
        }
    }
}
