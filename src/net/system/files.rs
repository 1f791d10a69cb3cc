//! Files and directories: privacy, durability, locks and disk space.

use std::io;
use std::path::Path;

#[cfg(test)]
pub(crate) use super::native::files::expose;
pub(crate) use super::native::files::{
    FileExt, HOME_VARIABLE, MAKE_PRIVATE, allocate, allocated_bytes, append, create_anonymous,
    create_private_directory, duplicate, free_bytes, is_device_name, is_exposed, is_regular, is_same_file,
    open_private, remove, rename, resolve, state_directory, sync_directory, try_lock, try_lock_shared,
    written,
};

/// What [`open_private`] does with an existing file. A missing file is always created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfExists {
    Fail,
    Keep,
    Truncate,
    /// Keeps the contents. The file is written only with [`append`].
    Append,
}

/// Syncs the directory that contains `path`.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    match sync_directory(if parent.as_os_str().is_empty() { Path::new(".") } else { parent }) {
        // If this process has no permission to open the parent directory, assume that it did not create
        // `path` either. In that case there is nothing to sync.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_private_file_is_exposed_only_once_others_may_read_it() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("file");
        open_private(&path, IfExists::Fail).expect("a file");
        assert!(!is_exposed(&path).expect("there"));
        expose(&path);
        assert!(is_exposed(&path).expect("there"));
    }

    #[test]
    fn an_existing_file_is_refused_kept_or_truncated() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("file");
        open_private(&path, IfExists::Fail).expect("a file").write_all_at(b"a\nb", 1).expect("written");
        let refused = open_private(&path, IfExists::Fail).expect_err("it exists");
        assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists);
        let kept = open_private(&path, IfExists::Keep).expect("opened");
        let mut bytes = [9; 4];
        kept.read_exact_at(&mut bytes, 0).expect("read");
        assert_eq!(&bytes, b"\0a\nb");
        let short = kept.read_exact_at(&mut bytes, 1).expect_err("too short");
        assert_eq!(short.kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(
            open_private(&path, IfExists::Truncate).expect("opened").metadata().expect("there").len(),
            0
        );
    }

    #[test]
    fn appended_bytes_go_to_the_end_after_a_read_or_a_truncation() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("file");
        let file = open_private(&path, IfExists::Append).expect("a file");
        append(&file, b"abc").expect("written");
        file.read_exact_at(&mut [0], 0).expect("read");
        append(&file, b"de").expect("written");
        file.set_len(4).expect("cut");
        append(&file, b"f").expect("written");
        assert_eq!(fs::read(&path).expect("there"), b"abcdf");
    }

    #[test]
    fn an_open_file_with_a_long_path_is_locked_renamed_and_removed() {
        let scratch = tempfile::tempdir().expect("a directory");
        let directory = scratch.path().join("d".repeat(200)).join("\u{e9}".repeat(100));
        create_private_directory(&directory).expect("a directory");
        create_private_directory(&directory).expect("it may exist");
        let path = directory.join("old");
        let file = open_private(&path, IfExists::Keep).expect("a file");
        assert!(try_lock(&file).expect("locked"));
        assert!(!try_lock(&open_private(&path, IfExists::Keep).expect("opened")).expect("refused"));
        assert!(is_regular(&file).expect("known"));
        assert!(is_same_file(&file, &path).expect("known"));

        let moved = directory.join("new");
        fs::write(&moved, "replaced").expect("written");
        assert!(!is_same_file(&file, &moved).expect("known"));
        rename(&path, &moved).expect("renamed");
        sync_directory(&directory).expect("synced");
        assert!(!is_same_file(&file, &path).expect("known"));
        assert_eq!(fs::read(&moved).expect("there"), b"");
        assert!(free_bytes(&directory).is_some_and(|free| free > 0));
        remove(&moved).expect("removed");
        drop(file);
        assert!(!moved.exists());
    }

    #[test]
    fn an_anonymous_file_leaves_nothing_behind() {
        let scratch = tempfile::tempdir().expect("a directory");
        let file = create_anonymous(&scratch.path().join("file")).expect("a file");
        file.write_all_at(b"body", 0).expect("written");
        drop(file);
        assert_eq!(fs::read_dir(scratch.path()).expect("there").count(), 0);
    }
}
