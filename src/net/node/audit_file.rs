//! The file to which a member appends the lines of the audit trail.
//!
//! A restarted member replays log entries whose lines are already in the file. A member that loads a snapshot
//! skips some lines. The line numbers reveal both cases. The member syncs this file before it syncs each
//! snapshot. So if a crash loses lines, the member can rebuild them from the write-ahead log.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use coterie_core::store::{AuditHead, AuditLines};

use super::MemberFailure;
use crate::rpc::OwnedSocket;
use crate::system::files::{
    FileExt as _, IfExists, append, is_regular, is_same_file, open_private, sync_parent, try_lock,
};

pub(super) struct AuditFile {
    path: PathBuf,
    file: OwnedSocket<File>,
    /// The number, revision and hash of the file's last line.
    head: AuditHead,
    /// The member's data directory.
    directory: PathBuf,
    /// A file in `directory` that stores the number of the last line written.
    written: File,
    /// The number of the last line in earlier, rotated files. It is set only if this file was empty when it
    /// was opened, and is 0 otherwise.
    begins_after: u64,
}

/// A line of the file, without its line break, and the offset of the next line.
type LineWithEnd = (Vec<u8>, u64);

impl AuditFile {
    /// Opens or creates the file, and removes an incomplete line from its end.
    pub(super) fn open(path: &Path, directory: &Path) -> io::Result<Self> {
        // Make the path absolute. The file is reopened after a rotation, and the working directory may have
        // changed by then.
        let path = std::path::absolute(path)?;
        let file = open_private(&path, IfExists::Append)?;
        if !is_regular(&file)? {
            let why = "it must be an ordinary file, because the member reads where it ends";
            return Err(io::Error::other(why));
        }
        if !try_lock(&file)? {
            return Err(io::Error::other("another member writes it: each needs a file of its own"));
        }
        sync_parent(&path)?;
        let written = open_private(&directory.join("audited"), IfExists::Keep)?;
        let mut number = [0; 8];
        let is_new = file.metadata()?.len() == 0 && written.read_exact_at(&mut number, 0).is_ok();
        let begins_after = if is_new { u64::from_le_bytes(number) } else { 0 };
        let file = OwnedSocket::new(file);
        let head = AuditHead::default();
        let directory = directory.to_owned();
        let mut opened = Self { path, file, head, directory, written, begins_after };
        let (line, end) = opened.last_line(|_| true)?.unwrap_or_default();
        let mut rest = Vec::new();
        opened.reader(end)?.read_until(b'\n', &mut rest)?;
        // Also accept zero bytes, because a file may end in zeros after a power failure.
        let is_torn = rest.iter().zip(br#"{"line":"#).all(|(byte, wanted)| byte == wanted || *byte == 0);
        // Truncate only bytes that look like the start of an audit line, in case the path names an unrelated file.
        let head = if end == 0 { Some(opened.head) } else { AuditHead::after(&line) };
        let foreign = || io::Error::other("it does not end with a line of an audit trail: move it away");
        opened.head = head.filter(|_| is_torn).ok_or_else(foreign)?;
        opened.file.set_len(end)?;
        Ok(opened)
    }

    /// Appends the lines that are not yet in the file.
    pub(super) fn append(&mut self, lines: &AuditLines) -> Result<(), MemberFailure> {
        self.try_append(lines).map_err(|error| self.failure(&error))
    }

    pub(super) fn sync(&self) -> Result<(), MemberFailure> {
        self.file.sync_data().map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &io::Error) -> MemberFailure {
        MemberFailure::storage(&self.path, "cannot take the audit trail", error)
    }

    fn try_append(&mut self, AuditLines { after, text }: &AuditLines) -> io::Result<()> {
        // The file may have been moved away, as logrotate does, or emptied.
        if !is_same_file(&self.file, &self.path)? {
            self.file.sync_data()?;
            *self = Self::open(&self.path, &self.directory)?;
        } else if self.file.metadata()?.len() == 0 {
            self.head = AuditHead::default();
        }
        let known = self.head.line.max(self.begins_after);
        // After a restart, the member reapplies entries whose lines were already written, so skip those lines.
        let lines = text.split_inclusive(|byte| *byte == b'\n');
        let skipped = lines.take(known.saturating_sub(after.line) as usize).map(<[u8]>::len).sum();
        let (skipped, text) = text.split_at(skipped);
        let head = head_after(skipped).unwrap_or(*after);
        if head.line < self.begins_after {
            // All of the given lines were already written to an earlier, rotated file.
            return Ok(());
        } else if head.line > self.head.line {
            // Record a gap. The member has never seen the missing lines, because a snapshot has replaced their entries.
            append(&self.file, &head.gap_after(&self.head))?;
            self.head = head;
        } else if !self.agrees_with(head)? {
            return Err(io::Error::other(format!(
                "its line {} is not that of this cluster. It was changed, or is of another cluster, or of this one \
                 before it was restored: move it away",
                head.line
            )));
        }
        append(&self.file, text)?;
        self.head = head_after(text).unwrap_or(self.head);
        // Ignore a failure to save the line number. At worst, the next audit file repeats some lines.
        let _ = self.written.write_all_at(&self.head.line.to_le_bytes(), 0);
        Ok(())
    }

    /// Returns `false` if the file has a line with the same number as `head`, but that line does not match `head`.
    fn agrees_with(&self, head: AuditHead) -> io::Result<bool> {
        if head.line == self.head.line {
            return Ok(head == self.head);
        }
        let written =
            self.last_line(|line| AuditHead::after(line).is_none_or(|other| other.line <= head.line))?;
        let written = written.and_then(|(line, _)| AuditHead::after(&line));
        Ok(written.is_none_or(|written| written.line != head.line || written == head))
    }

    /// Returns the last complete line that satisfies `is_early`. This is a binary search, so the lines that
    /// satisfy `is_early` must all come before those that do not.
    fn last_line(&self, is_early: impl Fn(&[u8]) -> bool) -> io::Result<Option<LineWithEnd>> {
        let mut last = None;
        let mut low = 0;
        let mut high = self.file.metadata()?.len();
        while low < high {
            let middle = low.midpoint(high);
            match self.line_from(middle)?.filter(|(line, _)| is_early(line)) {
                Some((line, end)) => {
                    last = Some((line, end));
                    low = end;
                }
                None => high = middle,
            }
        }
        Ok(last)
    }

    /// Returns the first complete line that begins at `offset` or later.
    fn line_from(&self, offset: u64) -> io::Result<Option<LineWithEnd>> {
        // Start one byte earlier, so that a line that begins exactly at `offset` is not skipped.
        let mut reader = self.reader(offset.saturating_sub(1))?;
        if offset > 0 {
            reader.skip_until(b'\n')?;
        }
        let mut line = Vec::new();
        reader.read_until(b'\n', &mut line)?;
        let end = reader.stream_position()?;
        Ok((line.pop() == Some(b'\n')).then_some((line, end)))
    }

    fn reader(&self, offset: u64) -> io::Result<BufReader<&File>> {
        let mut reader = BufReader::new(&*self.file);
        reader.seek(SeekFrom::Start(offset))?;
        Ok(reader)
    }
}

/// Returns the number, revision and hash of the last line of `text`.
fn head_after(text: &[u8]) -> Option<AuditHead> {
    AuditHead::after(text.trim_ascii_end().rsplit(|byte| *byte == b'\n').next()?)
}
