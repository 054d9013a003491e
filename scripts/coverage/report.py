"""Summarizes the line coverage that `scripts/coverage/run` has recorded.

    report.py objects BUILD_JSON           Print an llvm-cov option for each built executable.
    report.py summary DIRECTORY TITLE      Print the totals and write DIRECTORY/missed.txt.
"""

import json
import re
import sys
from pathlib import Path

LIBRARY = Path("crates/quorlock/src")
CLI = Path("crates/quorlock-cli/src")

# Records whether each executable line of each file was executed.
Coverage = dict[Path, dict[int, bool]]


def print_objects(build_json: Path) -> None:
    for line in build_json.read_text().splitlines():
        if executable := json.loads(line).get("executable"):
            print(f"--object={executable}")


def first_test_line(path: Path) -> int:
    """Returns the line at which the unit tests of a source file start."""
    if path.name.endswith(("tests.rs", "scripted.rs")) or "tests" in path.parts:
        return 0
    text = path.read_text()
    tests = re.search(r"^#\[cfg\(test\)\]\nmod \w+ \{", text, re.MULTILINE)
    return text.count("\n", 0, tests.start() if tests else len(text)) + 1


def rust_coverage(lcov: Path, sources: Path) -> Coverage:
    coverage: Coverage = {}
    for record in lcov.read_text().split("end_of_record"):
        source = re.search(rf"^SF:.*({sources}/.*)$", record, re.MULTILINE)
        if source:
            path = Path(source[1])
            end = first_test_line(path)
            counts = re.findall(r"^DA:(\d+),(\d+)", record, re.MULTILINE)
            coverage[path] = {int(line): count != "0" for line, count in counts if int(line) < end}
    return coverage


def is_lua_code(line: str) -> bool:
    """Returns whether Lua generates any instructions for this line."""
    return not re.fullmatch(r"\s*(--.*|end\)?|else|local function .*|local \w+(, \w+)*)?\s*", line)


def without_comments(script: str) -> str:
    """Removes what the library leaves out of a script that it wraps in `copies.lua`."""
    return "".join(re.sub(r"^--.*", "", line.lstrip()) + "\n" for line in script.splitlines()).rstrip()


def lua_coverage(recorded: Path, sources: Path) -> Coverage:
    """Returns the coverage of each Lua file. A recorded script concatenates several files."""
    scripts = {path.stem: without_comments(path.read_text(errors="replace")) for path in recorded.glob("*.lua")}
    coverage: Coverage = {}
    for path in sources.rglob("*.lua"):
        text = without_comments(path.read_text())
        offsets = {sha: script.count("\n", 0, script.index(text)) for sha, script in scripts.items() if text in script}
        coverage[path] = {
            number: any((recorded / f"{sha}.{offset + number}").exists() for sha, offset in offsets.items())
            for number, line in enumerate(text.splitlines(), 1)
            if is_lua_code(line)
        }
    return coverage


def summary(directory: Path, title: str) -> None:
    parts = {
        "Rust in the library": rust_coverage(directory / "lines.lcov", LIBRARY),
        "Lua in the library": lua_coverage(directory / "lua", LIBRARY),
        "Rust in the CLI": rust_coverage(directory / "lines.lcov", CLI),
        "Lua in the CLI": lua_coverage(directory / "lua", CLI),
    }
    missed: list[str] = []
    for part, coverage in parts.items():
        lines = [executed for file in coverage.values() for executed in file.values()]
        print(f"{title}: {sum(lines)} of {len(lines)} lines of {part} ({sum(lines) / len(lines):.1%})")
        for path, file in sorted(coverage.items()):
            text = path.read_text().splitlines()
            missed += [f"{path}:{number}: {text[number - 1].strip()}\n" for number in file if not file[number]]
    (directory / "missed.txt").write_text("".join(missed))


if __name__ == "__main__":
    if sys.argv[1] == "objects":
        print_objects(Path(sys.argv[2]))
    else:
        summary(Path(sys.argv[2]), sys.argv[3])
