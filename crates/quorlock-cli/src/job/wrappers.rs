//! Finds the program or script behind wrappers such as `nice` and interpreters such as `python`.
//!
//! The result is stored on the nodes, so it must never be an argument, which could be a secret.
//! Anything that is not known for certain therefore ends the search.

/// A program that runs the program or script that its arguments name. This includes interpreters.
#[derive(Clone, Copy)]
pub(super) struct Wrapper {
    pub(super) name: &'static str,
    /// Whether it runs a script, whose arguments are never a command.
    is_interpreter: bool,
    /// The short options that take no value.
    flags: &'static str,
    /// The short options that take a value.
    options: &'static str,
    /// The long options that are written as `--NAME=VALUE`, separated by spaces.
    long_options: &'static str,
    /// The short options after which the next word is the script.
    script_options: &'static str,
    /// The short options that introduce inline code.
    code_options: &'static str,
    /// Whether `NAME=VALUE` can precede the program.
    takes_variables: bool,
    /// The number of operands before the program.
    operands: usize,
}

const fn wrapper(name: &'static str, flags: &'static str, options: &'static str) -> Wrapper {
    Wrapper {
        name,
        is_interpreter: false,
        flags,
        options,
        long_options: "",
        script_options: "",
        code_options: "",
        takes_variables: false,
        operands: 0,
    }
}

const fn interpreter(name: &'static str, flags: &'static str, options: &'static str) -> Wrapper {
    Wrapper { is_interpreter: true, ..wrapper(name, flags, options) }
}

const WRAPPERS: [Wrapper; 19] = [
    wrapper("chronic", "ev", ""),
    Wrapper { long_options: "unset chdir", takes_variables: true, ..wrapper("env", "i", "uC") },
    wrapper("exec", "", ""),
    Wrapper {
        long_options: "timeout wait conflict-exit-code",
        operands: 1,
        ..wrapper("flock", "nsxo", "wE")
    },
    Wrapper { long_options: "class classdata", ..wrapper("ionice", "t", "cn") },
    Wrapper { long_options: "adjustment", ..wrapper("nice", "0123456789", "n") },
    wrapper("nohup", "", ""),
    wrapper("setsid", "cw", ""),
    Wrapper { long_options: "input output error", ..wrapper("stdbuf", "", "ioe") },
    Wrapper {
        long_options: "user group preserve-env",
        takes_variables: true,
        ..wrapper("sudo", "EHn", "ug")
    },
    Wrapper { long_options: "format output", ..wrapper("time", "apv", "fo") },
    Wrapper { long_options: "kill-after signal", operands: 1, ..wrapper("timeout", "v", "ks") },
    Wrapper { long_options: "class-path add-opens", ..interpreter("java", "", "DX") },
    Wrapper {
        long_options: "env-file import max-old-space-size require",
        code_options: "ep",
        ..interpreter("node", "", "r")
    },
    Wrapper { code_options: "eE", ..interpreter("perl", "wT", "I") },
    Wrapper { script_options: "f", code_options: "r", ..interpreter("php", "nq", "cd") },
    Wrapper { script_options: "m", code_options: "c", ..interpreter("python", "BEIOsSu", "WX") },
    Wrapper { code_options: "e", ..interpreter("ruby", "w", "Ir") },
    Wrapper { code_options: "c", ..interpreter("sh", "elux", "o") },
];

/// What a wrapper runs.
pub(super) enum Target<'a> {
    /// A program and its arguments. The program may be another wrapper.
    Command(Vec<&'a str>),
    Script(&'a str),
    Code(&'a str),
}

impl Wrapper {
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        WRAPPERS.iter().find(|wrapper| wrapper.name == name)
    }

    /// Returns what this wrapper runs with these arguments, or `None` if that is uncertain.
    pub(super) fn target<'a>(&self, arguments: &[&'a str]) -> Option<Target<'a>> {
        let (operands, is_code) = self.skip_options(arguments)?;
        let operands = operands.get(self.operands..)?;
        let first = *operands.first()?;
        if is_code {
            // Only a shell script that consists of one plain command has an obvious program.
            let is_plain = |char: char| char.is_alphanumeric() || " /._-".contains(char);
            if self.name == "sh" && first.chars().all(is_plain) {
                return Some(Target::Command(first.split_whitespace().collect()));
            }
            return Some(Target::Code(first));
        }
        if first.starts_with(['-', '+']) || first.contains('=') {
            return None;
        }
        if self.is_interpreter {
            return Some(Target::Script(first));
        }
        Some(Target::Command(operands.to_vec()))
    }

    /// Returns the words after the options, and whether the first of them is inline code.
    fn skip_options<'a, 'w>(&self, mut words: &'a [&'w str]) -> Option<(&'a [&'w str], bool)> {
        let mut is_code = false;
        while let Some((word, rest)) = words.split_first() {
            let Some(option) = word.strip_prefix('-') else {
                if !self.takes_variables || !word.contains('=') {
                    break;
                }
                words = rest;
                continue;
            };
            words = rest;
            match (self.name, option) {
                ("env", "") | ("java", "jar") => continue,
                // The script comes from standard input, so its arguments follow.
                (_, "") | ("php", "-") => return None,
                (_, "-") => continue,
                _ => {}
            }
            if let Some(long) = option.strip_prefix('-') {
                let (name, _) = long.split_once('=')?;
                self.long_options.split_whitespace().find(|known| *known == name)?;
                continue;
            }
            for (index, letter) in option.char_indices() {
                let is_last = index + letter.len_utf8() == option.len();
                if self.code_options.contains(letter) && (is_last || self.name == "sh") {
                    is_code = true;
                } else if self.script_options.contains(letter) && is_last {
                    return Some((words, false));
                } else if self.options.contains(letter) {
                    words = words.get(usize::from(is_last)..)?;
                    break;
                } else if !self.flags.contains(letter) {
                    return None;
                }
            }
        }
        Some((words, is_code))
    }
}
