//! Reads lines that may contain secrets, with a length limit.

use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};

#[derive(Debug, thiserror::Error)]
pub(crate) enum LineError {
    /// The line exceeds the limit, and the rest of the stream can't be parsed.
    #[error("the line is longer than {limit} bytes")]
    TooLong { limit: usize },
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Reads lines. The buffer of a line leaves with it, so that the allocator wipes it when the caller is done.
/// A codec of `tokio-util` would instead keep whole lines in the buffer of the connection.
pub(crate) struct LineReader<R> {
    from: BufReader<R>,
    limit: usize,
    /// The start of the next line.
    line: Vec<u8>,
}

impl<R: AsyncRead + Unpin> LineReader<R> {
    pub(crate) fn new(from: R, limit: usize) -> Self {
        Self { from: BufReader::new(from), limit, line: Vec::new() }
    }

    /// Returns the next line without its line feed, or `None` at the end of the stream. An incomplete last
    /// line is dropped. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, LineError> {
        let room = (self.limit + "\n".len()).saturating_sub(self.line.len());
        (&mut self.from).take(room as u64).read_until(b'\n', &mut self.line).await?;

        if self.line.pop_if(|last| *last == b'\n').is_some() {
            return Ok(Some(std::mem::take(&mut self.line)));
        }
        if self.line.len() > self.limit { Err(LineError::TooLong { limit: self.limit }) } else { Ok(None) }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    async fn lines(text: &str, limit: usize) -> (Vec<String>, bool) {
        // Small chunks, so that lines span several reads.
        let mut lines =
            LineReader { from: BufReader::with_capacity(3, text.as_bytes()), limit, line: Vec::new() };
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

    #[tokio::test]
    async fn cancelled_read_keeps_its_bytes_and_the_limit() {
        let (mut write, read) = tokio::io::duplex(64);
        let mut lines = LineReader::new(read, 5);

        write.write_all(b"123").await.unwrap();
        assert!(lines.next().now_or_never().is_none());
        write.write_all(b"45\n123").await.unwrap();
        assert_eq!(lines.next().await.unwrap().unwrap(), b"12345");

        assert!(lines.next().now_or_never().is_none());
        write.write_all(b"456\n").await.unwrap();
        assert!(matches!(lines.next().await, Err(LineError::TooLong { limit: 5 })));
    }
}
