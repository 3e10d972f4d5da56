//! WebSocket echo server for conformance suites such as Autobahn's. It has the handshake and the decoder of a
//! node, and also accepts text and returns whole messages, as those suites expect. It prints its address.

use multibeam_transport::websocket::{Decoder, Opcode, Upgrade, Violation, encode, encode_close, status};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

fn main() -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept()?;
        std::thread::spawn(move || serve(stream));
    }
}

fn serve(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut input, mut output, mut chunk) = (Vec::new(), Vec::new(), vec![0; 1 << 16]);
    let mut echo = None;
    loop {
        match stream.read(&mut chunk)? {
            0 => return Ok(()),
            bytes => input.extend_from_slice(&chunk[..bytes]),
        }
        if echo.is_none()
            && let Some(upgrade) = Upgrade::decode(&input).map_err(io::Error::other)?
        {
            upgrade.accept(None, &mut output);
            input.drain(..upgrade.bytes);
            echo = Some(Echo::default());
        }
        let end = echo.as_mut().and_then(|echo| echo.handle(&mut input, &mut output).err());
        if let Some(Violation { status, detail }) = end {
            encode_close(status, detail, &mut output);
        }
        stream.write_all(&output)?;
        output.clear();
        if end.is_some() {
            stream.shutdown(Shutdown::Write)?;
            return io::copy(&mut stream, &mut io::sink()).map(|_| ());
        }
    }
}

#[derive(Default)]
struct Echo {
    decoder: Decoder,
    message: Vec<u8>,
    /// Bytes of a text message that are known to be UTF-8.
    valid: usize,
}

impl Echo {
    /// Answers all pieces of `input`. The error is the close frame to send.
    fn handle(&mut self, input: &mut Vec<u8>, output: &mut Vec<u8>) -> Result<(), Violation> {
        let mut used = 0;
        while let Some(piece) = self.decoder.step(&mut input[used..])? {
            let payload = &input[used..][piece.payload.clone()];
            used += piece.payload.end;
            match piece.opcode {
                Opcode::Close => return Err(Violation { status: status::NORMAL, detail: "" }),
                Opcode::Ping => encode(Opcode::Pong, &[payload], output),
                Opcode::Pong => {}
                Opcode::Text | Opcode::Binary => {
                    self.message.extend_from_slice(payload);
                    if piece.opcode == Opcode::Text {
                        self.check_text(piece.is_last)?;
                    }
                    if piece.is_last {
                        encode(piece.opcode, &[&std::mem::take(&mut self.message)], output);
                        self.valid = 0;
                    }
                }
            }
        }
        input.drain(..used);
        Ok(())
    }

    fn check_text(&mut self, is_whole: bool) -> Result<(), Violation> {
        match str::from_utf8(&self.message[self.valid..]) {
            Ok(_) => self.valid = self.message.len(),
            Err(error) if error.error_len().is_none() && !is_whole => self.valid += error.valid_up_to(),
            Err(_) => return Err(Violation { status: status::INVALID_DATA, detail: "text is not UTF-8" }),
        }
        Ok(())
    }
}
