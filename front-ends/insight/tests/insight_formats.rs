//! The readers of file formats, with whole, cut, damaged and random input.

use std::io::{Cursor, Write};

use base64::Engine;
use pando_insight::formats::facts::SideFile;
use pando_insight::formats::{self, FileDescription, FileFinding, parquet, pickle, pytorch, safetensors, webdataset};

/// A dictionary with a float tensor of 2 x 300 under two names, as `torch.save` writes it.
const PICKLE: &[u8] =
    b"\x80\x02}q\x00(X\x01\x00\x00\x00actorch._utils\n_rebuild_tensor_v2\nq\x01((X\x07\x00\x00\x00storage\
    ctorch\nFloatStorage\nX\x01\x00\x00\x000X\x03\x00\x00\x00cpuMX\x02tQK\x00K\x02M,\x01\x86M,\x01K\x01\x86\x89}tq\x02R\
    X\x01\x00\x00\x00bh\x01h\x02Ru.";

/// By pyarrow: a file with one column and two rows.
const ARROW: &str = "\
    QVJST1cxAAD/////eAAAABAAAAAAAAoADAAGAAUACAAKAAAAAAEEAAwAAAAIAAgAAAAEAAgAAAAEAAAAAQAAABQAAAAQABQACAAGAAcADAAA\
    ABAAEAAAAAAAAQIQAAAAHAAAAAQAAAAAAAAAAQAAAGEAAAAIAAwACAAHAAgAAAAAAAABQAAAAP////+IAAAAFAAAAAAAAAAMABYABgAFAAgA\
    DAAMAAAAAAMEABgAAAAQAAAAAAAAAAAACgAYAAwABAAIAAoAAAA8AAAAEAAAAAIAAAAAAAAAAAAAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\
    AAAAAAAQAAAAAAAAAAAAAAABAAAAAgAAAAAAAAAAAAAAAAAAAAEAAAAAAAAAAgAAAAAAAAD/////AAAAABAAAAAMABQABgAIAAwAEAAMAAAA\
    AAAEADQAAAAkAAAABAAAAAEAAACIAAAAAAAAAJAAAAAAAAAAEAAAAAAAAAAAAAAACAAIAAAABAAIAAAABAAAAAEAAAAUAAAAEAAUAAgABgAH\
    AAwAAAAQABAAAAAAAAECEAAAABwAAAAEAAAAAAAAAAEAAABhAAAACAAMAAgABwAIAAAAAAAAAUAAAACgAAAAQVJST1cx";

fn safetensors_file(header: &str, data_bytes: usize) -> Vec<u8> {
    [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &vec![0; data_bytes]].concat()
}

fn pytorch_file() -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
    archive.start_file("model/data.pkl", zip::write::SimpleFileOptions::default()).expect("it is in memory");
    archive.write_all(PICKLE).expect("it is in memory");
    archive.finish().expect("it is in memory").into_inner()
}

fn tar_file(samples: usize, member_bytes: usize) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for name in (0..samples).flat_map(|sample| ["jpg", "meta.json"].map(|end| format!("v1.0/{sample:05}.{end}"))) {
        let mut header = tar::Header::new_gnu();
        header.set_size(member_bytes as u64);
        archive.append_data(&mut header, name, vec![7; member_bytes].as_slice()).expect("it is in memory");
    }
    archive.into_inner().expect("it is in memory")
}

fn describe_as_all(bytes: &[u8]) -> Vec<FileDescription> {
    let (file, size) = (&mut Cursor::new(bytes), bytes.len() as u64);
    parquet::footer(file, size).ok();
    let whole = [pickle::describe(bytes).ok(), safetensors::describe(file, size).ok()];
    let optional = [pytorch::describe(file, size), webdataset::describe(file, size, true)];
    whole.into_iter().chain(optional.map(|found| found.ok().flatten())).flatten().collect()
}

#[test]
fn tied_tensors_count_once() {
    let found = describe_as_all(&pytorch_file());
    assert_eq!((found.len(), found[0].tensors, found[0].parameters), (1, Some(1), Some(600)));
    assert_eq!(found[0].types, Some([("F32".to_owned(), 600)].into()));
}

#[test]
fn cut_pickle_has_no_numbers() {
    assert!((0..PICKLE.len()).all(|length| pickle::describe(&PICKLE[..length]).is_err()));
}

#[test]
fn deep_and_endless_pickles_end() {
    let nested = [b")".as_slice(), &vec![0x85; 1 << 20], b"."].concat();
    assert_eq!(pickle::describe(&nested).unwrap().tensors, Some(0));
    assert!(pickle::describe(&[vec![b'N'; 5 << 20], vec![b'.']].concat()).is_err());
}

#[test]
fn safetensors_with_missing_bytes_or_impossible_shape_has_no_numbers() {
    let header = |shape: &str| format!(r#"{{"w":{{"dtype":"F16","shape":{shape},"data_offsets":[0,12]}}}}"#);
    assert_eq!(describe_as_all(&safetensors_file(&header("[2,3]"), 12))[0].parameters, Some(6));
    assert_eq!(describe_as_all(&safetensors_file(&header("[2,3]"), 11)), []);
    assert_eq!(describe_as_all(&safetensors_file(&header("[4294967296,4294967296]"), 12)), []);
}

#[test]
fn large_tar_is_estimated_unless_it_is_read_whole() {
    let bytes = tar_file(100, 50_000);
    let describe =
        |is_whole| webdataset::describe(&mut Cursor::new(&bytes), bytes.len() as u64, is_whole).unwrap().unwrap();
    assert_eq!((describe(false).samples, describe(false).estimated_samples), (None, Some(100)));
    assert_eq!(
        (describe(true).samples, describe(true).columns.unwrap().join(" ")),
        (Some(100), "jpg meta.json".into())
    );
}

#[test]
fn longest_values_are_left_out_of_a_note() {
    let stored = |whole: FileDescription| serde_json::from_str::<FileDescription>(&whole.to_note()).unwrap();
    let wide =
        stored(FileDescription { rows: Some(7), columns: Some(vec!["column".into(); 1000]), ..Default::default() });
    assert_eq!((wide.rows, wide.remark.is_some()), (Some(7), true));
    assert!((400..456).contains(&wide.columns.unwrap().len()));
    let metadata = Some(serde_json::json!({ "config": "x".repeat(5000), "format": "pt" }));
    let long = stored(FileDescription { metadata, ..Default::default() });
    assert_eq!(long.metadata, Some(serde_json::json!({ "format": "pt" })));
}

fn examine(bytes: &[u8]) -> Option<FileDescription> {
    match formats::examine(&mut Cursor::new(bytes), bytes.len() as u64, None, true) {
        FileFinding::Described(_, found) => Some(*found),
        FileFinding::Unknown | FileFinding::ParquetFooter(_) => None,
    }
}

/// Small sound files of the formats that have no other sample here.
fn further_files() -> [Vec<u8>; 5] {
    let number = |number: u64| number.to_le_bytes().to_vec();
    let key = [number(1), b"k\x09\0\0\0\x08\0\0\0".to_vec(), number(1), number(1), b"v".to_vec()].concat();
    let tensor = [number(1), b"t\x01\0\0\0".to_vec(), number(2), vec![0; 12]].concat();
    let gguf = [b"GGUF\x03\0\0\0".to_vec(), number(1), number(1), key, tensor, vec![0; 40]].concat();
    let magic = b"\x80\x02\x8a\x0a\x6c\xfc\x9c\x46\xf9\x20\x6a\xa8\x50\x19.\x80\x02K\x01.\x80\x02}.";
    [
        gguf,
        [magic, PICKLE, &[0; 2400]].concat(),
        b"\x93NUMPY\x01\0\x1f\0{'descr': '<i2', 'shape': (2,)}1234".to_vec(),
        b"{\"a\": 1}\n{\"b\": [2]}\n".to_vec(),
        base64::prelude::BASE64_STANDARD.decode(ARROW).expect("the constant is base64"),
    ]
}

#[test]
fn samples_for_random_damage_are_sound() {
    let numbers = further_files().map(|bytes| examine(&bytes).and_then(|found| found.parameters.or(found.rows)));
    assert_eq!(numbers, [2, 600, 2, 2, 2].map(Some));
}

#[test]
fn random_damage_never_panics() {
    let tensors =
        safetensors_file(r#"{"__metadata__":{"a":"b"},"w":{"dtype":"I8","shape":[4],"data_offsets":[0,4]}}"#, 4);
    let whole = [PICKLE.to_vec(), pytorch_file(), tar_file(2, 10), tensors, b"PAR1footer\x06\0\0\0PAR1".to_vec()];
    let whole = [whole, further_files()].concat();
    let (mut random, mut described) = (fastrand::Rng::with_seed(1), 0);
    for round in 0..60_000 {
        let mut bytes = whole[round % whole.len()].clone();
        for _ in 0..random.usize(1..4) * random.usize(1..8) {
            let at = random.usize(..bytes.len());
            match random.u8(..8) {
                0 => bytes.truncate(at + 1),
                1 => bytes.insert(at, random.u8(..)),
                2 => bytes[at] = 0xff,
                _ => bytes[at] = random.u8(..),
            }
        }
        let start = pando_insight::samples::peek(Cursor::new(bytes.clone()), bytes.len() as u64, b"a.jsonl");
        assert!(start.unwrap_or_default().len() <= 4096);
        assert!(examine(&bytes).is_none_or(|found| found.to_note().len() <= 4096));
        described += describe_as_all(&bytes).iter().inspect(|found| assert!(found.to_note().len() <= 4096)).count();
    }
    assert!(described > 100, "the damage must leave some files readable");
}

#[test]
fn facts_of_damaged_side_files_fit_into_a_note() {
    let long = "\\\"\u{1b}模 ".repeat(900);
    let features: serde_json::Map<_, _> = (0..99).map(|at| (format!("{at}{}", &long[..70]), 0.into())).collect();
    let settings = serde_json::json!({ "architectures": [long], "description": long, "features": features });
    let files = [
        (SideFile::Settings, settings.to_string()),
        (SideFile::TrainerState, r#"{"best_model_checkpoint": "a/b", "log_history": [{"loss": NaN}]}"#.into()),
        (SideFile::Cached, format!("---\nlanguage: [de, x]\ntags:\n- {long}\n---\n# {long}")),
        (SideFile::Metrics, "step,val_loss\n1,0.5\n".into()),
        (SideFile::Latest, long),
        (SideFile::TokenIndex, format!("MMIDIDX\0\0{}", "\u{1}".repeat(25))),
    ];
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..3000 {
        let (kind, text) = &files[round % files.len()];
        let mut bytes = text.clone().into_bytes();
        let is_whole = round < files.len();
        for _ in 0..if is_whole { 0 } else { random.usize(1..5) } {
            let at = random.usize(..bytes.len().min(100));
            bytes[at] = random.u8(..);
        }
        let facts = kind.read(&mut Cursor::new(&bytes), bytes.len() as u64);
        assert!(facts.is_some() || !is_whole, "{kind:?}");
        assert!(FileDescription { facts, ..Default::default() }.to_note().len() <= 3500);
    }
}
