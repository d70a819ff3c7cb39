//! The `compression` table option: validation with Cassandra's messages, and normalization to the
//! form shown in `system_schema`.

use std::collections::BTreeMap;

use cql_lite::types::text::java_double;
use helenus_storage::{Compression, TableOptions};

use super::parse::find_class;
use crate::error::{Result, invalid_option};

const PACKAGE: &str = "org.apache.cassandra.io.compress.";

/// Each compressor and its specific sub-options.
const COMPRESSORS: [(&str, &[&str]); 5] = [
    ("LZ4Compressor", &["lz4_high_compressor_level", "lz4_compressor_type"]),
    ("SnappyCompressor", &[]),
    ("DeflateCompressor", &[]),
    ("ZstdCompressor", &["compression_level"]),
    ("NoopCompressor", &[]),
];

/// Sub-option names that Cassandra 5.0 removed, with their replacements.
const LEGACY_NAMES: [(&str, &str); 2] =
    [("sstable_compression", "class"), ("chunk_length_kb", "chunk_length_in_kb")];

/// Valid Zstandard compression levels.
const ZSTD_LEVELS: std::ops::RangeInclusive<i32> = -131_072..=22;

/// Validates a compression map and returns its normalized form, which is only `enabled: false` if
/// compression is off.
pub(super) fn normalize(input: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
    let mut map = input.clone();
    for (legacy, name) in LEGACY_NAMES {
        if let Some(value) = map.remove(legacy)
            && map.insert(name.to_owned(), value).is_some()
        {
            return Err(invalid_option(format!(
                "The compression options '{legacy}' and '{name}' cannot be used together"
            )));
        }
    }
    let disabled = BTreeMap::from([("enabled".to_owned(), "false".to_owned())]);
    let enabled = map.remove("enabled").is_none_or(|text| text.eq_ignore_ascii_case("true"));
    if !enabled && !map.is_empty() {
        return Err(invalid_option(
            "If the 'enabled' option is set to false no other options must be specified",
        ));
    }
    if !enabled
        || input.is_empty()
        || input.get("sstable_compression").is_some_and(String::is_empty)
    {
        return Ok(disabled);
    }
    let Some(class) = map.remove("class") else {
        return Err(invalid_option("Missing sub-option 'class' for the 'compression' option."));
    };
    if class.is_empty() {
        return Err(invalid_option(
            "The 'class' option must not be empty. To disable compression use 'enabled' : false",
        ));
    }
    let chunk_kib = parse_chunk_length(map.remove("chunk_length_in_kb"))?;
    let ratio = parse_min_ratio(map.remove("min_compress_ratio"))?;
    let (compressor, options) = find_class(&class, PACKAGE, &COMPRESSORS)
        .map_err(|name| invalid_option(format!("Could not create Compression for type {name}")))?;
    if let Some(unknown) = map.keys().find(|name| !options.contains(&name.as_str())) {
        return Err(invalid_option(format!("Unknown compression options {unknown}")));
    }
    check_compressor_options(&map)?;
    map.insert("class".to_owned(), format!("{PACKAGE}{compressor}"));
    map.insert("chunk_length_in_kb".to_owned(), chunk_kib.to_string());
    if ratio != 0.0 {
        map.insert("min_compress_ratio".to_owned(), java_double(ratio));
    }
    Ok(map)
}

fn parse_chunk_length(text: Option<String>) -> Result<i32> {
    let Some(text) = text else { return Ok(16) };
    // ScyllaDB ignores any unit. Only one that agrees with the option's name is unambiguous.
    let text = text.to_ascii_lowercase();
    let number = ["kib", "kb", "k"].iter().find_map(|unit| text.strip_suffix(unit));
    let length: i32 = number
        .map_or(text.as_str(), str::trim_end)
        .parse()
        .map_err(|_| invalid_option("Invalid value for chunk_length_in_kb"))?;
    if length > i32::MAX / 1024 {
        return Err(invalid_option(format!("Value of chunk_length_in_kb is too large ({length})")));
    }
    if length <= 0 {
        return Err(invalid_option("Invalid negative or null chunk_length_in_kb"));
    }
    if length.count_ones() != 1 {
        return Err(invalid_option("chunk_length_in_kb must be a power of 2"));
    }
    Ok(length)
}

fn parse_min_ratio(text: Option<String>) -> Result<f64> {
    let Some(text) = text else { return Ok(0.0) };
    match text.parse::<f64>() {
        Err(_) => Err(invalid_option(format!("Invalid value {text} for min_compress_ratio"))),
        Ok(ratio) if ratio < 0.0 => Err(invalid_option("Invalid negative min_compress_ratio")),
        Ok(ratio) if ratio == 0.0 || ratio >= 1.0 => Ok(ratio),
        Ok(_) => {
            Err(invalid_option("min_compress_ratio can either be 0 or greater than or equal to 1"))
        }
    }
}

fn check_compressor_options(map: &BTreeMap<String, String>) -> Result<()> {
    if let Some(kind) = map.get("lz4_compressor_type")
        && !matches!(kind.as_str(), "fast" | "high")
    {
        return Err(invalid_option(format!(
            "Invalid compressor type '{kind}' specified for LZ4 parameter 'lz4_compressor_type'. \
             Valid options are [high, fast]."
        )));
    }
    if let Some(level) = map.get("lz4_high_compressor_level")
        && !level.parse::<i32>().is_ok_and(|level| (1..=17).contains(&level))
    {
        return Err(invalid_option(format!(
            "Invalid value [{level}] for parameter 'lz4_high_compressor_level'. Value must be \
             between 1 and 17."
        )));
    }
    if let Some(text) = map.get("compression_level") {
        let cause = match text.parse::<i32>() {
            Ok(level) if ZSTD_LEVELS.contains(&level) => return Ok(()),
            Ok(level) => {
                format!("java.lang.IllegalArgumentException compression_level={level} is invalid")
            }
            Err(_) => format!("java.lang.NumberFormatException For input string: \"{text}\""),
        };
        return Err(invalid_option(format!("ZstdCompressor.create() threw an error: {cause}")));
    }
    Ok(())
}

/// Upper bound on the block size regardless of `chunk_length_in_kb`, since a read buffers a whole
/// block.
const BLOCK_KIB_MAX: usize = 1024;

/// Converts a normalized map to engine options, leaving unrelated options at their defaults.
pub(super) fn engine_options(map: &BTreeMap<String, String>) -> TableOptions {
    let class = map.get("class").map_or("", |class| class.strip_prefix(PACKAGE).unwrap_or(class));
    let compression = match class {
        "LZ4Compressor" => Compression::Lz4,
        "SnappyCompressor" => Compression::Snappy,
        "DeflateCompressor" => Compression::Deflate,
        "ZstdCompressor" => Compression::Zstd,
        _ => Compression::None,
    };
    let chunk_kib: Option<usize> = map.get("chunk_length_in_kb").and_then(|text| text.parse().ok());
    let level = map.get("compression_level").and_then(|text| text.parse().ok());
    let ratio = map.get("min_compress_ratio").and_then(|text| text.parse().ok());
    let default = TableOptions::default();
    TableOptions {
        compression,
        compression_level: level.unwrap_or(default.compression_level),
        compress_ratio_min: ratio.unwrap_or(default.compress_ratio_min),
        block_bytes: chunk_kib.map(|kib| kib.min(BLOCK_KIB_MAX) << 10),
        ..default
    }
}

/// Returns a client warning if the chunk length exceeds the maximum block size.
pub(super) fn chunk_length_warning(map: &BTreeMap<String, String>) -> Option<String> {
    let chunk_kib: usize = map.get("chunk_length_in_kb")?.parse().ok()?;
    (chunk_kib > BLOCK_KIB_MAX).then(|| {
        format!("chunk_length_in_kb is stored, but blocks are limited to {BLOCK_KIB_MAX} KiB")
    })
}

/// Returns whether a sub-option is stored but has no effect.
pub(super) fn is_ignored(name: &str) -> bool {
    matches!(name, "lz4_high_compressor_level" | "lz4_compressor_type")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(text: &str) -> BTreeMap<String, String> {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn compressors_are_normalized() {
        let normalized = |text: &str| normalize(&map(text)).unwrap();
        let zstd = normalized("class=ZstdCompressor compression_level=7 enabled=true");
        let expected =
            format!("class={PACKAGE}ZstdCompressor chunk_length_in_kb=16 compression_level=7");
        assert_eq!(zstd, map(&expected));
        assert_eq!(normalize(&zstd).unwrap(), zstd);
        assert_eq!(normalized(""), map("enabled=false"));
        assert_eq!(normalized("enabled=false"), map("enabled=false"));
        let ratio =
            normalized("class=LZ4Compressor min_compress_ratio=1.50 chunk_length_in_kb=064");
        assert_eq!(ratio["min_compress_ratio"], "1.5");
        assert_eq!(ratio["chunk_length_in_kb"], "64");
    }

    #[test]
    fn options_map_to_engine_settings() {
        let engine = |text: &str| engine_options(&normalize(&map(text)).unwrap());
        for (text, expected) in [
            ("enabled=false", Compression::None),
            ("class=NoopCompressor", Compression::None),
            ("class=LZ4Compressor", Compression::Lz4),
            ("class=SnappyCompressor", Compression::Snappy),
            ("class=DeflateCompressor", Compression::Deflate),
            ("class=ZstdCompressor", Compression::Zstd),
        ] {
            assert_eq!(engine(text).compression, expected, "{text}");
        }
        let all_options = "class=ZstdCompressor compression_level=-7 min_compress_ratio=1.5 \
                   chunk_length_in_kb=64";
        let options = engine(all_options);
        assert_eq!((options.compression_level, options.compress_ratio_min), (-7, 1.5));
        assert_eq!(options.block_bytes, Some(64 << 10));
        assert_eq!(engine("enabled=false").block_bytes, None);

        let large_chunks = normalize(&map("class=LZ4Compressor chunk_length_in_kb=2048")).unwrap();
        assert_eq!(engine_options(&large_chunks).block_bytes, Some(1 << 20));
        assert!(chunk_length_warning(&large_chunks).unwrap().contains("limited to 1024 KiB"));
    }

    #[test]
    fn invalid_options_fail_with_cassandra_messages() {
        for (input, message) in [
            (
                "class=Nonsense",
                "Could not create Compression for type org.apache.cassandra.io.compress.Nonsense",
            ),
            ("class=a.b.C", "Could not create Compression for type a.b.C"),
            ("chunk_length_in_kb=16", "Missing sub-option 'class' for the 'compression' option."),
            (
                "class=",
                "The 'class' option must not be empty. To disable compression use 'enabled' : false",
            ),
            ("class=SnappyCompressor level=1", "Unknown compression options level"),
            (
                "class=DeflateCompressor compression_level=1",
                "Unknown compression options compression_level",
            ),
            ("class=LZ4Compressor chunk_length_in_kb=3", "chunk_length_in_kb must be a power of 2"),
            (
                "class=LZ4Compressor min_compress_ratio=0.5",
                "min_compress_ratio can either be 0 or greater than or equal to 1",
            ),
            (
                "class=LZ4Compressor enabled=false",
                "If the 'enabled' option is set to false no other options must be specified",
            ),
            (
                "class=ZstdCompressor compression_level=99",
                "ZstdCompressor.create() threw an error: java.lang.IllegalArgumentException compression_level=99 is invalid",
            ),
        ] {
            assert_eq!(normalize(&map(input)).unwrap_err().to_string(), message, "{input}");
        }
    }
}
