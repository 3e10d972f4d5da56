//! Reads files with certificates and keys.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Bytes of one file: about 50 certificates. A wrong path, such as a log or a device, can't fill the memory.
const PEM_BYTES_MAX: u64 = 64 * 1024;

/// Contents of the files of `[tls]` or `[cluster.tls]`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Pem {
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Vec<u8>,
    /// For clients, it is empty unless they may present certificates.
    pub(crate) ca: Vec<u8>,
}

impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key is secret.
        f.write_str("Pem")
    }
}

pub(crate) fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    match File::open(path)?.take(PEM_BYTES_MAX + 1).read_to_end(&mut content)? as u64 {
        0..=PEM_BYTES_MAX => Ok(content),
        _ => Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("the file is larger than {PEM_BYTES_MAX} bytes"),
        )),
    }
}
