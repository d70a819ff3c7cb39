//! The [`Disk`] contract, run against every implementation.
#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use helenus_platform::disk::{Advice, Disk, Entry, FaultyDisk, MemoryDisk, RealDisk};

macro_rules! disk_contract {
    ($($rule:ident,)*) => {
        $(mod $rule {
            use super::*;

            #[test]
            fn real() {
                let name = format!("helenus-disk-{}-{}", stringify!($rule), std::process::id());
                let root = std::env::temp_dir().join(name);
                let disk = RealDisk::new();
                disk.create_dir_all(&root).unwrap();
                super::$rule(&disk, &root);
                disk.remove_dir_all(&root).unwrap();
            }

            #[test]
            fn memory() {
                let (disk, root) = (MemoryDisk::new(), PathBuf::from("/data"));
                disk.create_dir_all(&root).unwrap();
                super::$rule(&disk, &root);
            }

            #[test]
            fn faulty() {
                let (disk, root) = (FaultyDisk::new(1), PathBuf::from("/data"));
                disk.create_dir_all(&root).unwrap();
                super::$rule(&disk, &root);
            }
        })*
    };
}

disk_contract! {
    written_bytes_are_read,
    gaps_and_preallocated_space_read_as_zeros,
    direct_writes_mix_with_other_writes,
    create_is_exclusive,
    read_only_handle_rejects_writes,
    rename_replaces_and_keeps_handles,
    hard_link_shares_contents,
    lists_are_sorted,
    remove_dir_all_is_recursive,
    invalid_paths_fail,
    lock_is_exclusive_and_names_holder,
}

fn error_kind<T>(result: std::io::Result<T>) -> ErrorKind {
    result.map(|_| ()).unwrap_err().kind()
}

fn written_bytes_are_read(disk: &dyn Disk, root: &Path) {
    let file = disk.create(&root.join("a")).unwrap();
    file.write_all_at(0, b"hello world").unwrap();
    file.write_all_at(6, b"there").unwrap();
    let mut out = [0; 20];
    assert_eq!(file.read_at(0, &mut out).unwrap(), 11);
    assert_eq!(&out[..11], b"hello there");
    assert_eq!(file.read_at(11, &mut out).unwrap(), 0);
    assert_eq!(file.read_at(100, &mut out).unwrap(), 0);
    let mut buffer = [0; 5];
    file.read_exact_at(6, &mut buffer).unwrap();
    assert_eq!(&buffer, b"there");
    assert_eq!(error_kind(file.read_exact_at(7, &mut buffer)), ErrorKind::UnexpectedEof);
    if let Some(n) = file.try_read_at(0, &mut buffer).unwrap() {
        assert_eq!(&buffer[..n], &b"hello"[..n]);
    }
    file.sync_data().unwrap();
    for advice in [Advice::Random, Advice::WillNeed(0..1 << 20), Advice::DontNeed(0..11)] {
        file.advise(advice);
    }
    disk.sync_dir(root).unwrap();
    assert_eq!(file.len().unwrap(), 11);
    file.set_len(5).unwrap();
    assert_eq!(file.read_at(0, &mut out).unwrap(), 5);
    assert!(disk.free_bytes(root).unwrap() > 0);
}

fn gaps_and_preallocated_space_read_as_zeros(disk: &dyn Disk, root: &Path) {
    let file = disk.create(&root.join("a")).unwrap();
    assert!(file.is_empty().unwrap());
    file.write_all_at(3, b"x").unwrap();
    file.allocate(10).unwrap();
    assert_eq!(file.len().unwrap(), 10);
    let mut out = [9; 10];
    file.read_exact_at(0, &mut out).unwrap();
    assert_eq!(&out, b"\0\0\0x\0\0\0\0\0\0");
    file.allocate(4).unwrap();
    assert_eq!(file.len().unwrap(), 10);
    file.set_len(2).unwrap();
    file.set_len(4).unwrap();
    file.read_exact_at(0, &mut out[..4]).unwrap();
    assert_eq!(&out[..4], b"\0\0\0\0");
}

fn create_is_exclusive(disk: &dyn Disk, root: &Path) {
    let path = root.join("a");
    assert!(!disk.exists(&path).unwrap());
    assert_eq!(error_kind(disk.open(&path)), ErrorKind::NotFound);
    assert_eq!(error_kind(disk.open_write(&path)), ErrorKind::NotFound);
    disk.create(&path).unwrap();
    assert!(disk.exists(&path).unwrap());
    assert_eq!(error_kind(disk.create(&path)), ErrorKind::AlreadyExists);
    disk.remove(&path).unwrap();
    assert!(!disk.exists(&path).unwrap());
    assert_eq!(error_kind(disk.remove(&path)), ErrorKind::NotFound);
}

fn read_only_handle_rejects_writes(disk: &dyn Disk, root: &Path) {
    let path = root.join("a");
    disk.create(&path).unwrap().write_all_at(0, b"abc").unwrap();
    let reader = disk.open(&path).unwrap();
    assert!(reader.write_all_at(0, b"x").is_err());
    disk.open_write(&path).unwrap().write_all_at(1, b"x").unwrap();
    let mut out = [0; 3];
    reader.read_exact_at(0, &mut out).unwrap();
    assert_eq!(&out, b"axc");
}

fn rename_replaces_and_keeps_handles(disk: &dyn Disk, root: &Path) {
    let (a, b) = (root.join("a"), root.join("b"));
    let file = disk.create(&a).unwrap();
    disk.create(&b).unwrap().write_all_at(0, b"old").unwrap();
    disk.rename(&a, &b).unwrap();
    file.write_all_at(0, b"n").unwrap();
    assert!(!disk.exists(&a).unwrap());
    assert_eq!(disk.open(&b).unwrap().len().unwrap(), 1);
    assert_eq!(error_kind(disk.rename(&a, &b)), ErrorKind::NotFound);
    // A removed file stays readable through an open handle.
    disk.remove(&b).unwrap();
    assert_eq!(file.len().unwrap(), 1);
}

fn hard_link_shares_contents(disk: &dyn Disk, root: &Path) {
    let (a, b) = (root.join("a"), root.join("b"));
    let file = disk.create(&a).unwrap();
    disk.hard_link(&a, &b).unwrap();
    file.write_all_at(0, b"xy").unwrap();
    assert_eq!(disk.open(&b).unwrap().len().unwrap(), 2);
    disk.remove(&a).unwrap();
    assert_eq!(disk.open(&b).unwrap().len().unwrap(), 2);
    disk.create(&a).unwrap();
    assert_eq!(error_kind(disk.hard_link(&a, &b)), ErrorKind::AlreadyExists);
}

fn lists_are_sorted(disk: &dyn Disk, root: &Path) {
    for name in ["b", "c", "a-1"] {
        disk.create(&root.join(name)).unwrap().write_all_at(0, name.as_bytes()).unwrap();
    }
    disk.create_dir_all(&root.join("a/deep")).unwrap();
    let entry = |name: &str, len, is_dir| Entry { name: name.to_owned(), len, is_dir };
    let expected = [entry("a", 0, true), entry("a-1", 3, false), entry("b", 1, false)];
    let listed = disk.list(root).unwrap();
    assert_eq!(listed[..3], expected);
    assert_eq!(listed.len(), 4);
}

fn remove_dir_all_is_recursive(disk: &dyn Disk, root: &Path) {
    let tree = root.join("t");
    disk.create_dir_all(&tree.join("x/y")).unwrap();
    disk.create_dir_all(&tree.join("x/y")).unwrap();
    disk.create(&tree.join("x/y/z")).unwrap();
    disk.create(&root.join("t2")).unwrap();
    disk.remove_dir_all(&tree).unwrap();
    assert!(!disk.exists(&tree).unwrap());
    assert!(!disk.exists(&tree.join("x/y/z")).unwrap());
    assert!(disk.exists(&root.join("t2")).unwrap());
}

fn invalid_paths_fail(disk: &dyn Disk, root: &Path) {
    assert_eq!(error_kind(disk.create(&root.join("no/file"))), ErrorKind::NotFound);
    assert_eq!(error_kind(disk.list(&root.join("no"))), ErrorKind::NotFound);
    assert_eq!(error_kind(disk.sync_dir(&root.join("no"))), ErrorKind::NotFound);
    assert_eq!(error_kind(disk.remove_dir_all(&root.join("no"))), ErrorKind::NotFound);
    let file = root.join("file");
    disk.create(&file).unwrap();
    assert!(disk.create_dir_all(&file.join("below")).is_err());
}

fn lock_is_exclusive_and_names_holder(disk: &dyn Disk, root: &Path) {
    let path = root.join("LOCK");
    let guard = disk.lock(&path, "helenus test").unwrap();
    let error = disk.lock(&path, "another process").err().unwrap();
    assert!(error.source.is_none());
    let text = error.to_string();
    assert!(text.contains("in use by helenus test"), "{text}");
    drop(guard);
    disk.lock(&path, "another process").unwrap();
    assert!(disk.lock(&root.join("no/LOCK"), "x").err().unwrap().source.is_some());
}

fn direct_writes_mix_with_other_writes(disk: &dyn Disk, root: &Path) {
    let file = disk.create(&root.join("a")).unwrap();
    let mut expected = vec![0xff; (2 << 20) + 1];
    file.write_all_at(0, &expected).unwrap();
    disk.rename(&root.join("a"), &root.join("b")).unwrap();
    let mut offset = 96;
    for (fill, len) in (1..).zip([1, 3999, 4096, 10, 9000, 7, 1 << 20, 5, 5, 1_031_358_usize]) {
        if fill % 3 == 0 {
            expected[offset - 1] = 0xee;
            file.write_all_at(offset as u64 - 1, &[0xee]).unwrap();
        }
        let end = offset + len;
        let padded_end = end.next_multiple_of(4096).min(expected.len());
        expected[offset..end].fill(fill);
        expected[end..padded_end].fill(0);
        file.write_direct(offset as u64, &expected[offset..end], padded_end as u64).unwrap();
        let mut actual = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(0, &mut actual).unwrap();
        assert!(actual == expected, "after write {fill}");
        offset = end;
    }
}
