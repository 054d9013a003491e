//! Checks the verdict of every scenario, and that `README.md` shows the same results.

use lock_lab::hazard::HAZARDS;
use lock_lab::log::Verdict;
use lock_lab::matrix::{self, Cell};
use lock_lab::recipe::RECIPES;
use quorlock_testkit::Backend;

/// The expected verdicts for each hazard, with one character per recipe: `s` is safe, `f` fenced,
/// `U` unsafe, `B` blocked, `L` a busy loop, `#` a count and `-` not applicable.
const EXPECTED: [(&str, &str); 17] = [
    ("crash", "BsBsss-----ss"),
    ("dead-holder", "BBsBsssssssss"),
    ("outlived", "UUUUUUUUUUUss"),
    ("stale-delete", "UUUUUUUUsssss"),
    ("two-cleaners", "----sU-------"),
    ("getset-overwrites", "----U--------"),
    ("given-back", "----sU-------"),
    ("client-clocks", "----UU-------"),
    ("server-clock", "UUUUssUUUUUss"),
    ("server-clocks", "-----------Uf"),
    ("failover", "----------U--"),
    ("restart", "UUUUUUUUUUUss"),
    ("late-write", "UUUUUUUUUUUUf"),
    ("by-hand", "UUUUUUUUUUUUf"),
    ("split-vote", "-----------ss"),
    ("herd", "#############"),
    ("spinning", "--#-L##--#-##"),
];

/// The expected command counts for recipes 1 to 11. `None` means that there is no count, or that it
/// varies between runs.
const COUNTS: [(&str, [Option<u64>; 11]); 2] = [
    (
        "herd",
        [
            Some(33),
            Some(65),
            Some(19),
            Some(65),
            Some(32),
            Some(32),
            Some(17),
            Some(18),
            Some(17),
            Some(17),
            Some(17),
        ],
    ),
    ("spinning", [None, None, Some(1), None, None, Some(2000), Some(200), None, None, None, None]),
];

fn letter(cell: &Cell) -> char {
    match cell.verdict {
        Verdict::Safe(_) => 's',
        Verdict::Fenced(_) => 'f',
        Verdict::Unsafe(_) => 'U',
        Verdict::Blocked(_) => 'B',
        Verdict::BusyLoop(_) => 'L',
        Verdict::Counted(..) => '#',
        Verdict::NotApplicable(_) => '-',
        _ => '?',
    }
}

/// Returns the verdicts for `hazard` in the format of `EXPECTED`.
fn row(cells: &[Cell], hazard: &str) -> String {
    cells.iter().filter(|cell| cell.hazard.name == hazard).map(letter).collect()
}

/// Adjusts the expected verdicts for the backend. Embedded nodes have no replicas, so they skip
/// `failover`.
fn expected_for(hazard: &str, letters: &str, backend: Backend) -> String {
    match hazard {
        "failover" if backend == Backend::Embedded => letters.replace('U', "-"),
        _ => letters.to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_scenario_has_the_expected_verdict() {
    let backend = Backend::for_own_tests().await.unwrap();
    let cells = matrix::run_all(Some(backend)).await.expect("every scenario runs");
    println!("{}", matrix::table(&cells));
    assert_eq!(cells.len(), RECIPES.len() * HAZARDS.len());
    for (hazard, letters) in EXPECTED {
        assert_eq!(row(&cells, hazard), expected_for(hazard, letters, backend), "{hazard}");
    }
    for (hazard, counts) in COUNTS {
        for (info, count) in RECIPES.iter().zip(counts) {
            let found = cells
                .iter()
                .find(|cell| cell.recipe.number == info.number && cell.hazard.name == hazard);
            let counted = found.and_then(|cell| match cell.verdict {
                Verdict::Counted(count, _) => Some(count),
                _ => None,
            });
            if count.is_some() {
                assert_eq!(counted, count, "{hazard}, recipe {}", info.number);
            }
        }
    }
    for cell in cells.iter().filter(|cell| cell.verdict.is_bad()) {
        assert!(
            cell.log.len() > 2,
            "recipe {}, {}: the log of a failure is too short",
            cell.recipe.number,
            cell.hazard.name
        );
    }
}

#[test]
fn the_expected_verdicts_cover_every_hazard_and_recipe() {
    let names: Vec<_> = HAZARDS.iter().map(|hazard| hazard.name).collect();
    assert_eq!(EXPECTED.map(|(name, _)| name).to_vec(), names);
    for (hazard, letters) in EXPECTED {
        assert_eq!(letters.len(), RECIPES.len(), "{hazard}");
    }
    let numbers: Vec<_> = RECIPES.iter().map(|info| usize::from(info.number)).collect();
    assert_eq!(numbers, (1..=RECIPES.len()).collect::<Vec<_>>());
}

#[test]
fn the_readme_shows_the_expected_verdicts() {
    let readme =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).unwrap();
    for (hazard, letters) in EXPECTED {
        let row = readme.lines().rfind(|line| line.starts_with(&format!("| `{hazard}` |")));
        let row = row.unwrap_or_else(|| panic!("README.md has no row for {hazard}"));
        let shown: String = row.split('|').skip(2).take(RECIPES.len()).map(parse_cell).collect();
        assert_eq!(shown, letters, "{hazard}");
        let counts = COUNTS.iter().find(|(counted, _)| *counted == hazard);
        let cells = row.split('|').skip(2).map(str::trim);
        for (cell, count) in cells.zip(counts.into_iter().flat_map(|(_, counts)| *counts)) {
            assert!(
                count.is_none_or(|count| count.to_string() == cell),
                "{hazard}: README.md shows {cell}, expected {count:?}"
            );
        }
    }
}

fn parse_cell(cell: &str) -> char {
    match cell.trim() {
        "safe" => 's',
        "fenced" => 'f',
        "**unsafe**" => 'U',
        "**blocked**" => 'B',
        "**busy loop**" => 'L',
        "" => '-',
        count if count.chars().all(|c| c.is_ascii_digit()) => '#',
        _ => '?',
    }
}
