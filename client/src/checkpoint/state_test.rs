//! Tests of checkpoints whose files were deleted or truncated after their publication.

use std::fs;
use std::time::Duration;

use super::*;

fn save(run: &Path, step: u32) -> PathBuf {
    // File times advance in steps of some milliseconds.
    std::thread::sleep(Duration::from_millis(20));
    let path = run.join(format!("step-{step}"));
    let directory = begin(&path, None).unwrap();
    fs::create_dir(directory.join("rank")).unwrap();
    fs::write(directory.join("rank/weights"), "weights").unwrap();
    done(&path, 0, 1, None).unwrap();
    path
}

fn damage(path: &Path) {
    fs::remove_dir_all(path.join("rank")).unwrap();
}

#[test]
fn missing_and_shorter_files_damage_a_checkpoint_and_added_data_does_not() {
    let run = tempfile::tempdir().unwrap();
    let path = save(run.path(), 1);
    fs::write(path.join("notes"), "").unwrap();
    assert_eq!(changed_files(&path).unwrap(), []);
    for (content, expected) in [("weights and more", CheckpointState::Stored), ("w", CheckpointState::Damaged)] {
        fs::write(path.join("rank/weights"), content).unwrap();
        assert_eq!(state(&path).unwrap(), expected);
        assert_eq!(changed_files(&path).unwrap()[0].bytes, Some(content.len() as u64));
    }
    damage(&path);
    assert_eq!(state(&path).unwrap(), CheckpointState::Damaged);
    rustix::fs::removexattr(path.join(MARKER_FILE), "user.pando.manifest.0").unwrap();
    assert_eq!(state(&path).unwrap(), CheckpointState::Stored, "as for release 0.3.0");
}

#[test]
fn damaged_checkpoint_takes_no_place_of_a_whole_one() {
    let run = tempfile::tempdir().unwrap();
    let steps = [0, 1, 2, 3, 4].map(|step| save(run.path(), step));
    damage(&steps[4]);
    damage(&steps[2]);
    assert_eq!(resume_order(run.path()).unwrap().into_paths()[0], steps[3]);
    assert_eq!(prune(run.path(), 2).unwrap(), [steps[2].clone(), steps[0].clone()]);
    damage(&steps[3]);
    damage(&steps[1]);
    assert!(prune(run.path(), 1).unwrap().is_empty());
    assert!(resume_order(run.path()).unwrap().candidates.is_empty());
}

#[test]
fn damaged_step_is_saved_again_and_is_deleted_only_beside_a_stored_one() {
    let run = tempfile::tempdir().unwrap();
    let has_replaced = || {
        prune(run.path(), 5).unwrap();
        fs::read_dir(run.path()).unwrap().any(|entry| entry.unwrap().path().extension() == Some("replaced".as_ref()))
    };
    let path = save(run.path(), 2);
    damage(&path);
    begin(&path, None).unwrap();
    assert_eq!(list(run.path()).unwrap().0.len(), 0);
    assert!(has_replaced());
    save(run.path(), 2);
    assert_eq!(resume_order(run.path()).unwrap().candidates[0], path);
    assert!(!has_replaced());
}

#[test]
fn prune_frees_the_room_of_a_damaged_step_for_its_next_save() {
    let run = tempfile::tempdir().unwrap();
    let steps = [1, 2].map(|step| save(run.path(), step));
    damage(&steps[1]);
    begin(&steps[1], None).unwrap();
    discard(run.path()).unwrap();
    let announced = super::prunable(run.path(), 1).unwrap();
    assert_eq!(announced.len(), 1);
    assert_eq!(prune(run.path(), 1).unwrap(), announced);
    let left = fs::read_dir(run.path()).unwrap().map(|entry| entry.unwrap().path());
    assert_eq!(Vec::from_iter(left), steps[..1]);
}

#[test]
fn step_that_is_saved_again_leaves_no_newer_one_behind() {
    let run = tempfile::tempdir().unwrap();
    let steps = [1, 2, 3].map(|step| save(run.path(), step));
    damage(&steps[1]);
    assert!(begin(&steps[1], None).is_err(), "a job resumes after it");
    damage(&steps[2]);
    begin(&steps[1], None).unwrap();
    assert_eq!(steps.map(|step| step.exists()), [true, false, false]);
}
