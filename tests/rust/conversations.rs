//! Replays the conversations in `tests/data/raft-scenarios`: scripts of commands to a small Raft cluster, with
//! their expected output.
//!
//! `tests/data/raft-scenarios/README.md` describes the language. `COTERIE_REWRITE=1 cargo test conversations`
//! regenerates the expected output. Review the differences afterwards: the new output shows what members do
//! now, which may be wrong.

mod cluster;
mod commands;
mod invariants;
mod member;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use cluster::Cluster;

#[test]
fn conversations_produce_their_expected_output() {
    let scripts = scripts();
    let mut problems = Vec::new();
    let mut commands = 0;
    for path in &scripts {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = fs::read_to_string(path).expect("a script is UTF-8");
        let replay = replay(&text);
        commands += replay.commands;
        if let Some(problem) = replay.broken {
            problems.push(format!("{name}: {problem}"));
        } else if std::env::var_os("COTERIE_REWRITE").is_some() {
            fs::write(path, replay.text).expect("a script can be written");
        } else if let Some(difference) = difference(&text, &replay.text) {
            problems.push(format!("{name}: {difference}"));
        }
    }
    println!("{} scripts, {commands} commands", scripts.len());
    assert!(scripts.is_empty() || commands > scripts.len(), "scripts without commands");
    assert!(
        problems.is_empty(),
        "\n{}\n\nCOTERIE_REWRITE=1 cargo test conversations writes what was said; broken expectations stay broken\n",
        problems.join("\n\n")
    );
}

fn scripts() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("data/raft-scenarios");
    let mut paths: Vec<PathBuf> = fs::read_dir(directory)
        .expect("tests/data/raft-scenarios")
        .map(|entry| entry.expect("an entry of tests/data/raft-scenarios").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    // To run a single conversation: COTERIE_SCRIPT=figure-7 cargo test conversations
    if let Ok(filter) = std::env::var("COTERIE_SCRIPT") {
        paths.retain(|path| path.to_string_lossy().contains(&filter));
    }
    paths
}

/// The result of a replay.
struct Replay {
    /// The script with the output of this replay.
    text: String,
    /// The first expectation or invariant that failed, or the first command that is invalid.
    broken: Option<String>,
    commands: usize,
}

fn replay(script: &str) -> Replay {
    replay_in(Cluster::default(), script)
}

fn replay_in(mut cluster: Cluster, script: &str) -> Replay {
    let mut replay = Replay { text: String::new(), broken: None, commands: 0 };
    let mut expected = false;
    for (number, line) in script.lines().enumerate() {
        if expected {
            // Skip the old output, which ends at the next blank line. The new output is already written.
            expected = !line.is_empty();
            continue;
        }
        writeln!(replay.text, "{line}").expect("a String takes all");
        if line == "----" {
            expected = true;
            for printed in cluster.output.drain(..) {
                writeln!(replay.text, "{printed}").expect("a String takes all");
            }
            replay.text.push('\n');
        } else if !line.is_empty() && !line.starts_with('#') {
            replay.commands += 1;
            if let Err(problem) = commands::execute(&mut cluster, line) {
                let output = cluster.output.join("\n    ");
                replay.broken = Some(format!(
                    "line {}: `{line}`: {problem}\n  said since the last ----:\n    {output}",
                    number + 1
                ));
                return replay;
            }
        }
    }
    if !cluster.output.is_empty() {
        replay.broken = Some(format!("something was said after the last ----: {:?}", cluster.output));
    }
    replay
}

/// Returns the first line that differs, with the lines around it.
fn difference(expected: &str, actual: &str) -> Option<String> {
    if expected.trim_end() == actual.trim_end() {
        return None;
    }
    let at = expected.lines().zip(actual.lines()).take_while(|(one, other)| one == other).count();
    let around = |text: &str| -> String {
        let lines: Vec<&str> = text.lines().skip(at.saturating_sub(3)).take(10).collect();
        format!("    {}\n", lines.join("\n    "))
    };
    Some(format!("line {}\n  expected:\n{}  said:\n{}", at + 1, around(expected), around(actual)))
}

#[test]
fn a_failed_expectation_is_reported_even_while_rewriting() {
    let replay = replay("members 1\nexpect-leader 1\n----\n");
    assert!(replay.broken.is_some_and(|problem| problem.contains("line 2")));
}

#[test]
fn an_invalid_command_in_a_script_is_reported() {
    for line in ["fly 1", "propose 9 \"x\"", "members 1 2 colour=red", "advance soon"] {
        assert!(replay(line).broken.is_some(), "{line}");
    }
}

/// A planted bug that breaks no conversation reveals code that no conversation tests.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "slow"]
fn each_planted_bug_breaks_a_conversation() {
    use coterie_core::raft::RaftMutant;

    let scripts: Vec<String> =
        scripts().iter().map(|path| fs::read_to_string(path).expect("a script is UTF-8")).collect();
    // Scripts that fail without a planted bug prove nothing.
    let passing: Vec<String> = scripts.into_iter().filter(|script| replay(script).broken.is_none()).collect();
    let mut undetected = Vec::new();
    for &mutant in RaftMutant::ALL {
        let broken = |script: &&String| {
            let mut cluster = Cluster::default();
            cluster.settings.mutant = Some(mutant);
            let replay = replay_in(cluster, script);
            replay.broken.is_some()
        };
        let count = passing.iter().filter(broken).count();
        println!("{mutant:?} breaks {count} of {}", passing.len());
        if count == 0 {
            undetected.push(mutant);
        }
    }
    assert!(
        undetected.is_empty(),
        "{undetected:?} break no expectation and no invariant of any conversation"
    );
}
