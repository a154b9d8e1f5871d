//! Crash semantics of the in-memory file system.

use super::*;
use crate::fs::read_all;

fn disk() -> (MemoryFs, PathBuf) {
    let fs = MemoryFs::new();
    fs.create_dir_all(Path::new("/d")).unwrap();
    (fs, PathBuf::from("/d/a"))
}

fn content(fs: &MemoryFs, path: &Path) -> Vec<u8> {
    read_all(&*fs.open(path, Open::Existing).unwrap()).unwrap()
}

#[test]
fn crash_drops_unsynced_data() {
    let (fs, path) = disk();
    let file = fs.open(&path, Open::OrCreate).unwrap();
    file.write_all_at(b"kept", 0).unwrap();
    file.sync_data().unwrap();
    fs.sync_dir(Path::new("/d")).unwrap();
    file.write_all_at(b"lost", 4).unwrap();
    assert_eq!(content(&fs, &path), b"keptlost");
    fs.crash(Crash::DropUnsynced);
    assert_eq!(content(&fs, &path), b"kept");
    assert!(file.len().is_err(), "a file of before the crash must be dead");
}

#[test]
fn crash_drops_unsynced_directory_entry() {
    let (fs, path) = disk();
    fs.open(&path, Open::OrCreate).unwrap().sync_data().unwrap();
    fs.crash(Crash::DropUnsynced);
    assert!(fs.list(Path::new("/d")).unwrap().is_empty());
}

#[test]
fn crash_can_keep_prefix_of_unsynced_bytes() {
    let (fs, path) = disk();
    let file = fs.open(&path, Open::OrCreate).unwrap();
    file.write_all_at(b"abc", 0).unwrap();
    file.write_all_at(b"def", 3).unwrap();
    fs.crash(Crash::KeepPrefix(4));
    assert_eq!(content(&fs, &path), b"abcd");
}

#[test]
fn sector_persists_with_all_earlier_writes() {
    for seed in 0..64 {
        let (fs, path) = disk();
        let file = fs.open(&path, Open::OrCreate).unwrap();
        file.allocate(512).unwrap();
        file.sync_data().unwrap();
        fs.sync_dir(Path::new("/d")).unwrap();
        file.write_all_at(b"a", 0).unwrap();
        file.write_all_at(b"b", 1).unwrap();
        fs.crash(Crash::Random(&crate::SeededRng::new(seed)));
        let actual = content(&fs, &path);
        assert!([b"\0\0", b"a\0", b"ab"].contains(&&[actual[0], actual[1]]), "{actual:?}");
    }
}

#[test]
fn faults_and_capacity_are_errors_of_the_right_kind() {
    let (fs, path) = disk();
    let file = fs.open(&path, Open::OrCreate).unwrap();
    fs.set_capacity(Some(10));
    assert_eq!(file.allocate(11).unwrap_err().kind(), io::ErrorKind::StorageFull);
    file.allocate(10).unwrap();
    fs.fail_from(1, Fault::Device);
    file.write_all_at(b"x", 0).unwrap();
    assert!(file.sync_data().is_err());
    fs.heal();
    file.sync_data().unwrap();
}

#[test]
fn data_of_failed_fsync_is_visible_until_cache_is_dropped() {
    let (fs, path) = disk();
    let file = fs.open(&path, Open::OrCreate).unwrap();
    file.write_all_at(b"kept", 0).unwrap();
    file.sync_data().unwrap();
    file.write_all_at(b"lost", 4).unwrap();
    file.forget_cached();
    assert_eq!(content(&fs, &path), b"keptlost", "it waits to be written");
    fs.give_up_unsynced();
    file.sync_data().unwrap();
    assert_eq!(content(&fs, &path), b"keptlost");
    file.forget_cached();
    assert_eq!(content(&fs, &path), b"kept");
}
