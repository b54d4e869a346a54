//! Reads lines that may contain secrets, with a length limit.

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Size of a read. Each connection keeps such a buffer, and most lines are short.
const CHUNK_BYTES: usize = 8 * 1024;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LineError {
    /// The line exceeds the limit, and the rest of the stream can't be parsed.
    #[error("the line is longer than {limit} bytes")]
    TooLong { limit: usize },
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Reads lines. The buffer of a line leaves with it, so that the allocator wipes it when the caller is done.
pub(crate) struct LineReader<R> {
    from: R,
    limit: usize,
    chunk: Vec<u8>,
    /// A range of `chunk`.
    unread: std::ops::Range<usize>,
    /// The start of the next line.
    line: Vec<u8>,
}

impl<R: AsyncRead + Unpin> LineReader<R> {
    pub(crate) fn new(from: R, limit: usize) -> Self {
        Self::with_chunks(from, limit, CHUNK_BYTES)
    }

    fn with_chunks(from: R, limit: usize, chunk: usize) -> Self {
        Self { from, limit, chunk: vec![0; chunk], unread: 0..0, line: Vec::new() }
    }

    /// Returns the next line without its line feed, or `None` at the end of the stream. An incomplete last
    /// line is dropped. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, LineError> {
        loop {
            if self.unread.is_empty() {
                let read = self.from.read(&mut self.chunk).await?;
                if read == 0 {
                    return Ok(None);
                }
                self.unread = 0..read;
            }

            let part = self.chunk.get(self.unread.clone()).unwrap_or_default();
            let end = part.iter().position(|byte| *byte == b'\n');
            let taken = part.get(..end.unwrap_or(part.len())).unwrap_or_default();
            let length = self.line.len() + taken.len();
            if length > self.limit {
                return Err(LineError::TooLong { limit: self.limit });
            }

            self.line.extend_from_slice(taken);
            self.unread.start += taken.len();

            if end.is_some() {
                // Skip the line feed.
                self.unread.start += 1;
                return Ok(Some(std::mem::take(&mut self.line)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn lines(text: &str, limit: usize) -> (Vec<String>, bool) {
        // Small chunks, so that lines span several reads.
        let mut lines = LineReader::with_chunks(text.as_bytes(), limit, 3);
        let mut found = Vec::new();
        loop {
            match lines.next().await {
                Ok(Some(line)) => found.push(String::from_utf8(line).unwrap()),
                Ok(None) => return (found, true),
                Err(_) => return (found, false),
            }
        }
    }

    #[tokio::test]
    async fn lines_come_whole_and_half_a_line_is_none() {
        let all = |lines: &[&str]| (lines.iter().map(|line| (*line).to_owned()).collect(), true);
        assert_eq!(lines("one\n\ntwo-is-longer\nhalf", 100).await, all(&["one", "", "two-is-longer"]));
        let long = "x".repeat(100_000);
        assert_eq!(lines(&format!("{long}\n"), 100_000).await, all(&[&long]));
    }

    #[tokio::test]
    async fn a_line_over_the_limit_ends_it() {
        assert_eq!(lines("12345\n123456\n1\n", 5).await, (vec!["12345".to_owned()], false));
        assert_eq!(lines(&"1".repeat(50), 5).await, (Vec::new(), false));
    }
}
