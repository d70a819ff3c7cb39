//! Links the compression libraries that a distribution's static RocksDB depends on.

fn main() {
    println!("cargo:rerun-if-env-changed=ROCKSDB_STATIC");
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var_os("ROCKSDB_STATIC").is_some() {
        for library in ["snappy", "z", "bz2", "zstd"] {
            println!("cargo:rustc-link-arg=-l{library}");
        }
    }
}
