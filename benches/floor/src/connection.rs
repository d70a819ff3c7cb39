//! A buffered socket. Messages between stubs use the native protocol's frame header too.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;

const HEADER_BYTES: usize = 9;
const RESPONSE_V4: u8 = 0x84;
const READ_BYTES: usize = 64 << 10;

pub(crate) struct Frame<'a> {
    pub(crate) stream: u16,
    pub(crate) opcode: u8,
    pub(crate) body: &'a [u8],
    pub(crate) encoded: &'a [u8],
}

impl Frame<'_> {
    /// Returns the first frame of `input`, if it is complete.
    pub(crate) fn parse(input: &[u8]) -> Option<Frame<'_>> {
        let mut header = input.get(2..HEADER_BYTES)?;
        let stream = header.get_u16();
        let opcode = header.get_u8();
        let length = header.get_u32() as usize;
        let encoded = input.get(..HEADER_BYTES + length)?;
        Some(Frame { stream, opcode, body: &encoded[HEADER_BYTES..], encoded })
    }
}

pub(crate) struct Connection {
    socket: TcpStream,
    pub(crate) is_closed: bool,
    pub(crate) input: BytesMut,
    pub(crate) output: BytesMut,
    /// The index of the connection that receives the frames which the stub does not handle.
    pub(crate) forward_to: Option<usize>,
}

impl Connection {
    pub(crate) fn new(socket: TcpStream, forward_to: Option<usize>) -> io::Result<Connection> {
        socket.set_nodelay(true)?;
        let input = BytesMut::new();
        let output = BytesMut::new();
        Ok(Connection { socket, is_closed: false, input, output, forward_to })
    }

    pub(crate) fn enqueue(&mut self, stream: u16, opcode: u8, parts: &[&[u8]]) {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        self.output.put_slice(&[RESPONSE_V4, 0]);
        self.output.put_u16(stream);
        self.output.put_u8(opcode);
        self.output.put_u32(length as u32);
        for part in parts {
            self.output.put_slice(part);
        }
    }

    /// Reads all available bytes. Makes no system call unless the socket is readable.
    pub(crate) fn receive(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while !self.is_closed {
            self.input.reserve(READ_BYTES);
            match pin!(self.socket.read_buf(&mut self.input)).poll(context) {
                Poll::Pending => break,
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => {
                    self.is_closed = true;
                }
                Poll::Ready(length) => self.is_closed = length? == 0,
            }
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while !self.is_closed && !self.output.is_empty() {
            match Pin::new(&mut self.socket).poll_write(context, &self.output)? {
                Poll::Pending => break,
                Poll::Ready(length) => self.output.advance(length),
            }
        }
        Ok(())
    }
}
