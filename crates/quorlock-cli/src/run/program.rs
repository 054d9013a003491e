//! Identifies the program that a command runs, to detect two jobs that share a lock name.

use std::ffi::OsString;
use std::path::Path;

/// The longest program name that the library accepts, in bytes.
const MAX_NAME_BYTES: usize = 64;

/// A wrapper or interpreter, which runs the program or script that its arguments name.
struct Launcher {
    name: &'static str,
    /// The short options that take no value.
    flags: &'static str,
    /// The short options that take a value.
    options: &'static str,
    /// The number of operands before the program.
    operands: usize,
}

const fn launcher(name: &'static str, flags: &'static str, options: &'static str) -> Launcher {
    Launcher { name, flags, options, operands: 0 }
}

/// Options that introduce inline code, such as `perl -e`, are deliberately missing. An unknown
/// option ends the search, so that code or a secret is never mistaken for a file name.
const LAUNCHERS: [Launcher; 19] = [
    launcher("chronic", "ev", ""),
    launcher("env", "i", "uC"),
    launcher("exec", "", ""),
    Launcher { operands: 1, ..launcher("flock", "nsxo", "wE") },
    launcher("ionice", "t", "cn"),
    launcher("nice", "0123456789", "n"),
    launcher("nohup", "", ""),
    launcher("setsid", "cw", ""),
    launcher("stdbuf", "", "ioe"),
    launcher("sudo", "EHn", "ug"),
    launcher("time", "apv", "fo"),
    Launcher { operands: 1, ..launcher("timeout", "v", "ks") },
    launcher("java", "", "DX"),
    launcher("node", "", "r"),
    launcher("perl", "wT", "I"),
    launcher("php", "fnq", "cd"),
    launcher("python", "mBEIOsSu", "WX"),
    launcher("ruby", "w", "Ir"),
    launcher("sh", "celux", "o"),
];

/// Returns the file name of the command's first word, which is what older versions record and
/// compare. The name is empty for `true`, which marks the run of any program as done.
pub(crate) fn program_of(command: &[OsString]) -> String {
    let name = file_name(&command.first().map(|it| it.to_string_lossy()).unwrap_or_default());
    if name == "true" { String::new() } else { name }
}

/// Returns the name of the program or script behind the command's wrappers and interpreters, if it
/// has any. A temporary file has no such name, because each run generates a different one.
pub(crate) fn script_of(command: &[OsString]) -> Option<String> {
    let script = names(command).into_iter().skip(1).last()?;
    let temporary = [std::env::temp_dir(), "/tmp".into(), "/dev/fd".into()];
    let is_temporary_script = |word: &OsString| {
        Path::new(word).parent().is_some_and(|parent| temporary.iter().any(|it| it == parent))
            && canonical(&file_name(&word.to_string_lossy())) == script
    };
    (!command.iter().any(is_temporary_script)).then_some(script)
}

/// Returns whether `command` could be the job whose record contains `program` and `script`.
pub(crate) fn is_same_job(command: &[OsString], program: &str, script: Option<&str>) -> bool {
    let names = names(command);
    let is_script_unknown = names.last().is_some_and(|last| find_launcher(last).is_some());
    program_of(command).is_empty()
        || names.contains(&canonical(script.unwrap_or(program)))
        || (is_script_unknown && names.contains(&canonical(program)))
}

/// Returns the canonical names of the command's launchers, followed by the name of the program if
/// it can be determined.
fn names(command: &[OsString]) -> Vec<String> {
    let words: Vec<_> = command.iter().map(|word| word.to_string_lossy()).collect();
    let mut words: Vec<&str> = words.iter().map(|word| &**word).collect();
    let mut names = Vec::new();
    while let Some((first, arguments)) = words.split_first() {
        let name = canonical(&file_name(first));
        words = find_launcher(&name).and_then(|it| it.command(arguments)).unwrap_or_default();
        names.push(name);
    }
    names
}

impl Launcher {
    /// Returns the command that this launcher runs, or `None` if that is uncertain.
    fn command<'a>(&self, mut words: &[&'a str]) -> Option<Vec<&'a str>> {
        let mut is_inline = false;
        while let Some((word, rest)) = words.split_first()
            && (word.starts_with('-') || word.contains('='))
        {
            if is_inline && !word.starts_with('-') {
                break;
            }
            words = rest;
            let Some(letters) = word.strip_prefix('-') else { continue };
            if matches!(letters, "-" | "jar") || (letters.starts_with('-') && word.contains('=')) {
                continue;
            }
            is_inline |= self.name == "sh" && letters.contains('c');
            let mut option = letters.trim_start_matches(|it| self.flags.contains(it)).chars();
            match option.next() {
                Some(letter) if !self.options.contains(letter) => return None,
                Some(_) if option.next().is_none() => words = words.get(1..)?,
                _ => {}
            }
        }
        let words = words.get(self.operands..)?;
        let first = words.first().filter(|first| !first.starts_with('-'))?;
        if !is_inline {
            return Some(words.to_vec());
        }
        // Only a shell script that consists of one plain command has an obvious program.
        let is_plain = |char: char| char.is_alphanumeric() || " /._-".contains(char);
        first.chars().all(is_plain).then(|| first.split_whitespace().collect())
    }
}

fn find_launcher(name: &str) -> Option<&'static Launcher> {
    LAUNCHERS.iter().find(|launcher| launcher.name == name)
}

fn file_name(path: &str) -> String {
    let name = Path::new(path).file_name().unwrap_or_default().to_string_lossy();
    let mut name: String = name.chars().filter(|char| !char.is_control()).collect();
    while name.len() > MAX_NAME_BYTES {
        name.pop();
    }
    name
}

/// Removes the version from a launcher's name, and replaces characters that a record's notes cannot
/// contain.
fn canonical(name: &str) -> String {
    match name.trim_end_matches(|char: char| char.is_ascii_digit() || char == '.') {
        "ash" | "bash" | "dash" | "ksh" | "zsh" => "sh".to_owned(),
        "nodejs" => "node".to_owned(),
        base if find_launcher(base).is_some() => base.to_owned(),
        _ => name.replace(|char: char| char.is_whitespace() || matches!(char, ';' | '='), "_"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits `line` at spaces. A `~` stands for a space within an argument.
    fn command(line: &str) -> Vec<OsString> {
        line.split(' ').map(|word| word.replace('~', " ").into()).collect()
    }

    #[test]
    fn a_program_is_known_by_its_name_wherever_it_is_installed() {
        for (program, name) in [
            ("/usr/local/bin/nightly.sh", "nightly.sh"),
            ("./nightly.sh", "nightly.sh"),
            ("a\nb", "ab"),
            ("/bin/true", ""),
            ("..", ""),
        ] {
            assert_eq!(program_of(&[program.into(), "x".into()]), name);
        }
        assert_eq!(program_of(&["ü".repeat(40).into()]), "ü".repeat(32));
    }

    #[test]
    fn jobs_are_compared_by_their_scripts() {
        for (one, other, is_same) in [
            ("sh a.sh", "sh b.sh", false),
            ("nice a.sh", "nice b.sh", false),
            ("sh -c ./a.sh~x", "sh -c ./b.sh~x", false),
            ("python3 -m a", "python3 -m b", false),
            ("java -Xmx1g -jar a.jar", "java -Xmx1g -jar b.jar", false),
            ("./a.sh 1", "nice -n 10 ionice -c3 /opt/a.sh 2", true),
            ("php a.php", "/usr/bin/php8.3 -d x=1 -f a.php", true),
            ("bash -eo pipefail my~job", "env A=1 timeout -k 5 1h flock -n /x ./my~job", true),
            ("sh -c a;b", "sh -c c", true),
        ] {
            for (first, second) in [(one, other), (other, one)] {
                let (program, script) = (program_of(&command(first)), script_of(&command(first)));
                let found = is_same_job(&command(second), &program, script.as_deref());
                assert_eq!(found, is_same, "{second} after {first}");
            }
        }
    }

    #[test]
    fn a_record_without_a_script_matches_the_same_launcher() {
        assert!(is_same_job(&command("nice php8.3 a.php"), "php", None));
        assert!(!is_same_job(&command("python a.py"), "php", None));
    }

    #[test]
    fn inline_code_is_never_recorded() {
        for line in ["perl -e secret", "python -c secret", "sh -c A=secret~b", "php -r secret"] {
            assert_eq!(script_of(&command(line)), None, "{line}");
        }
    }
}
