//! Reads the text files that users give to kvindex. They are UTF-8, or UTF-16 with a byte order
//! mark, as PowerShell writes them.

use encoding_rs_io::DecodeReaderBytesBuilder;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Size limit of a file with a token, a key or certificates. A bundle of all public CAs has about
/// 300 KiB.
pub const MAX_CREDENTIAL_BYTES: u64 = 4 << 20;

/// Returns `input` without its byte order mark, and converted from UTF-16 if the mark says so. All
/// other bytes pass unchanged.
pub fn decode_text(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(input)
}

/// Reads a text to its end.
///
/// # Errors
/// Returns an error if the text cannot be read, exceeds `max_bytes` or has another encoding.
pub fn read_text(input: impl Read, max_bytes: u64) -> io::Result<String> {
    String::from_utf8(read_bytes(input, max_bytes)?).map_err(|_| {
        let cause = "it is not valid UTF-8; save it in that encoding";
        io::Error::new(ErrorKind::InvalidData, cause)
    })
}

/// Reads a text file.
///
/// # Errors
/// Like [`read_text`].
pub fn read_text_file(path: &Path, max_bytes: u64) -> io::Result<String> {
    read_text(File::open(path)?, max_bytes)
}

/// Reads a file in PEM format, whose comments may have any encoding.
///
/// # Errors
/// Returns an error if the file cannot be read, or exceeds [`MAX_CREDENTIAL_BYTES`].
pub fn read_pem_file(path: &Path) -> io::Result<Vec<u8>> {
    read_bytes(File::open(path)?, MAX_CREDENTIAL_BYTES)
}

fn read_bytes(input: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    decode_text(input)
        .take(max_bytes + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let cause = format!("it is larger than the limit of {} MiB", max_bytes >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, cause));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_encodings_give_the_same_text_with_its_own_line_ends() {
        let text = "größe = \"你好\"\r\nnext\n";
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        let files: [Vec<u8>; 4] = [
            text.into(),
            marked.clone().into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ];
        for file in files {
            assert_eq!(read_text(&file[..], 1 << 20).unwrap(), text, "{file:?}");
        }
    }

    #[test]
    fn other_encodings_and_endless_files_are_refused_with_their_cause() {
        let latin1 = read_text(&b"gr\xf6\xdfe"[..], 1 << 20).unwrap_err();
        assert!(latin1.to_string().contains("UTF-8"), "{latin1}");
        let endless = read_text(io::repeat(b'a'), 1 << 20).unwrap_err();
        assert!(endless.to_string().contains("limit of 1 MiB"), "{endless}");
    }
}
