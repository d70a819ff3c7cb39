//! A backup directory that nodes with different user ids share. These tests must run as root.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use helenus_launcher::{Node, TempDir, binary, internode_address, with_serve_arguments};

use crate::admin::{helenus, helenus_ok};
use crate::data_directory::contents;
use crate::undrop::Cluster;

const USERS: [u32; 2] = [61_001, 61_002];
const GROUP: u32 = 61_003;

/// Starts a node for each user, with a primary group of its own and [`GROUP`].
fn start() -> Cluster {
    let mut cluster = Cluster::start_with(USERS.len(), |index, dir, address, seeds| {
        let user = USERS[index];
        // The build directory may be inaccessible to other users.
        let program = dir.join("helenus");
        if std::fs::hard_link(binary(), &program).is_err() {
            std::fs::copy(binary(), &program).unwrap();
        }
        chown(dir, Some(user), None).unwrap();
        let mut setpriv = Command::new("setpriv");
        setpriv.args([format!("--reuid={user}"), format!("--regid={user}")]);
        setpriv.arg(format!("--groups={GROUP}")).arg(program).current_dir("/");
        let port = format!("listen.storage_port={}", internode_address(address).port());
        Node::spawn_command(with_serve_arguments(setpriv, dir, address, &[&port, seeds]), address)
    });
    cluster.create("k.a", "");
    cluster
}

fn directory(mode: u32) -> TempDir {
    let dir = TempDir::new();
    chown(dir.path(), None, Some(GROUP)).unwrap();
    std::fs::set_permissions(dir.path(), Permissions::from_mode(mode)).unwrap();
    dir
}

/// Checks each file in `repository`, and each directory that leads to one.
fn assert_closed_to_others(repository: &Path) {
    let files = contents(repository);
    assert!(!files.is_empty());
    for (file, _) in files {
        for path in file.ancestors().take_while(|path| *path != repository) {
            assert_eq!(path.metadata().unwrap().mode() & 0o007, 0, "{}", path.display());
        }
    }
}

#[test]
#[ignore = "requires permission to change the user"]
fn users_of_one_group_back_up_restore_and_prune() {
    let (mut cluster, shared) = (start(), directory(0o770));
    let repository = shared.path().join("cluster");
    let url = repository.to_str().unwrap();
    for node in [0, 1] {
        let output = helenus_ok(cluster.dir(node), &["backup", url]);
        assert!(output.contains("from 2 nodes") && !output.contains("Warning"), "{output}");
        // The next backup then has other files, so that the prune deletes those of both users.
        cluster.client.run("DROP TABLE k.a");
        cluster.create("k.a", "");
    }
    assert_closed_to_others(shared.path());

    let rows = cluster.count("k.a");
    cluster.client.run("DROP KEYSPACE k");
    helenus_ok(cluster.dir(0), &["restore", url]);
    assert_eq!(cluster.count("k.a"), rows);

    let files = contents(&repository).len();
    helenus_ok(cluster.dir(1), &["backup", "prune", url, "--keep", "1"]);
    assert!(contents(&repository).len() + 3 <= files, "a manifest and two SSTables");
    helenus_ok(cluster.dir(0), &["backup", "verify", url]);
}

#[test]
#[ignore = "requires permission to change the user"]
fn directory_that_is_open_to_others_stays_private_until_the_remedy_is_applied() {
    let (cluster, repository) = (start(), directory(0o775));
    let url = repository.path().to_str().unwrap();
    let (_, out, error) = helenus(cluster.dir(0), &["backup", url]);
    let text = out + &error;
    assert!(text.contains("has user id 61002 and group ids 61002, 61003"), "{text}");
    assert!(text.contains("has owner 61001, group 61001 and mode 700"), "{text}");
    for entry in std::fs::read_dir(url).unwrap() {
        assert_eq!(entry.unwrap().metadata().unwrap().mode() & 0o077, 0);
    }

    let remedy = text.split('`').find(|part| part.starts_with("chgrp")).unwrap();
    let remedy = remedy.replace("GROUP", &GROUP.to_string()).replace("DIR", url);
    assert!(Command::new("sh").args(["-c", &remedy]).status().unwrap().success());
    let output = helenus_ok(cluster.dir(0), &["backup", url]);
    assert!(output.contains("from 2 nodes") && !output.contains("Warning"), "{output}");
    assert_closed_to_others(repository.path());
}
