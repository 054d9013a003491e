//! Runs unmodified Lua 5.1 scripts, with the same type conversions and error messages as a real
//! server.

use std::cell::RefCell;
use std::collections::BTreeMap;

use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value};
use quorlock::seam::scripts;

use super::coverage;
use super::reply::{Args, Reply, lossy};

/// The name that a real server gives to scripts in error messages.
const CHUNK: &str = "@user_script";

/// The maximum number of compiled scripts to cache. An evicted script is recompiled on demand.
const MAX_COMPILED: usize = 256;

thread_local! {
    /// All nodes on a thread share one interpreter, because starting one takes longer than most
    /// tests do. Scripts cannot see each other's data.
    static ENGINE: RefCell<Engine> = RefCell::new(Engine::start());
}

/// A node's script cache, which maps SHA-1 hashes to source code.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    sources: BTreeMap<String, Vec<u8>>,
}

/// A callback that executes a command on behalf of a script.
pub(super) type Call<'a> = &'a mut dyn FnMut(&Args) -> Reply;

struct Engine {
    lua: Lua,
    /// The Lua function that runs a script. It is defined in `prelude.lua`.
    run: Function,
    compiled: BTreeMap<String, Function>,
}

impl Scripts {
    pub(crate) fn flush(&mut self) {
        self.sources.clear();
    }

    /// Returns whether the script with this hash has been loaded.
    pub(super) fn has(&self, sha: &str) -> bool {
        self.sources.contains_key(sha)
    }

    /// Returns the source of a script that has been loaded.
    pub(super) fn source(&self, sha: &str) -> &[u8] {
        &self.sources[sha]
    }

    /// Checks that a script compiles, caches its source and returns its hash.
    pub(super) fn load(&mut self, text: &[u8]) -> Result<String, String> {
        let sha = sha1_smol::Sha1::from(text).digest().to_string();
        if !self.sources.contains_key(&sha) {
            // Every client loads all of the library's scripts, of which a test runs only a few.
            if !scripts::is_preloaded(text) {
                let compiled =
                    ENGINE.with_borrow_mut(|engine| engine.compile(&sha, text).map(drop));
                compiled.map_err(|error| compile_error(&error))?;
            }
            self.sources.insert(sha.clone(), text.to_vec());
        }
        Ok(sha)
    }

    pub(super) fn run(&self, sha: &str, keys: &Args, argv: &Args, call: Call<'_>) -> Reply {
        let text = self.source(sha);
        let result = ENGINE.with_borrow_mut(|engine| engine.run(sha, text, [keys, argv], call));
        coverage::record(sha, text);
        result.unwrap_or_else(|error| Reply::Error(format!("ERR {error}")))
    }
}

fn compile_error(error: &mlua::Error) -> String {
    let text = match error {
        mlua::Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    };
    format!("ERR Error compiling script (new function): {text}")
}

impl Engine {
    fn start() -> Self {
        Self::try_start().expect("the built-in interpreter and prelude should load")
    }

    fn try_start() -> mlua::Result<Self> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let line = lua.create_function(|lua, ()| Ok(line_of_script(lua)))?;
        let sha1 = lua.create_function(|_, text: LuaString| {
            Ok(sha1_smol::Sha1::from(text.as_bytes().as_ref()).digest().to_string())
        })?;
        let raised = lua.create_function(|_, problem: Value| Ok(raised(&problem)))?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let run = prelude.call((line, sha1, lua.create_function(raising)?, raised))?;
        coverage::watch(&lua, CHUNK)?;
        Ok(Self { lua, run, compiled: BTreeMap::new() })
    }

    fn compile(&mut self, sha: &str, text: &[u8]) -> mlua::Result<Function> {
        if let Some(function) = self.compiled.get(sha) {
            return Ok(function.clone());
        }
        let chunk = self.lua.load(text).set_name(CHUNK).set_mode(ChunkMode::Text);
        let function = chunk.into_function()?;
        if self.compiled.len() == MAX_COMPILED {
            self.compiled.clear();
        }
        self.compiled.insert(sha.to_owned(), function.clone());
        Ok(function)
    }

    fn run(
        &mut self,
        sha: &str,
        text: &[u8],
        [keys, argv]: [&Args; 2],
        call: Call<'_>,
    ) -> mlua::Result<Reply> {
        let script = self.compile(sha, text)?;
        let strings = |words: &Args| {
            let strings = words.iter().map(|word| self.lua.create_string(word));
            self.lua.create_sequence_from(strings.collect::<mlua::Result<Vec<_>>>()?)
        };
        let (keys, argv) = (strings(keys)?, strings(argv)?);
        let result: MultiValue = self.lua.scope(|scope| {
            let commands = scope.create_function_mut(|lua, words: Vec<LuaString>| {
                let words: Vec<Vec<u8>> =
                    words.iter().map(|word| word.as_bytes().to_vec()).collect();
                to_lua(lua, call(&words))
            })?;
            self.run.call((commands, script, keys, argv))
        })?;
        match result.into_vec().as_slice() {
            [Value::Boolean(true)] => Ok(Reply::Nil),
            [Value::Boolean(true), value] => from_lua(value),
            [_, text, line] => {
                let line = line.as_usize().unwrap_or_default();
                let text = text.to_string()?;
                Ok(Reply::Error(format!("{text} script: {sha}, on @user_script:{line}.")))
            }
            _ => Err(mlua::Error::runtime("the prelude returns two or three values")),
        }
    }
}

/// Returns the line that the running script is executing.
fn line_of_script(lua: &Lua) -> usize {
    let line = |level| {
        lua.inspect_stack(level, |frame| {
            let own = frame.source().source.is_some_and(|source| source == CHUNK);
            own.then(|| frame.current_line()).flatten()
        })
    };
    (0..).map_while(line).flatten().next().unwrap_or_default()
}

/// An error reply that propagates through Lua as an exception.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Raised(String);

fn raising(lua: &Lua, pcall: Function) -> mlua::Result<Function> {
    lua.create_function(move |_, words: MultiValue| {
        let reply: Value = pcall.call(words)?;
        match &reply {
            Value::Table(table) => match table.raw_get::<Option<String>>("err")? {
                Some(line) => Err(mlua::Error::external(Raised(line))),
                None => Ok(reply),
            },
            _ => Ok(reply),
        }
    })
}

fn raised(problem: &Value) -> Option<String> {
    let Value::Error(error) = problem else { return None };
    error.chain().find_map(|cause| cause.downcast_ref::<Raised>()).map(|raised| raised.0.clone())
}

fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    let field = |name, text: String| {
        let table = lua.create_table()?;
        table.raw_set(name, text)?;
        Ok(Value::Table(table))
    };
    match reply {
        Reply::Nil => Ok(Value::Boolean(false)),
        // As on a real server, all numbers in Lua 5.1 are doubles.
        Reply::Int(number) => Ok(Value::Number(number as f64)),
        Reply::Bulk(bytes) => Ok(Value::String(lua.create_string(bytes)?)),
        Reply::Verbatim(text) => Ok(Value::String(lua.create_string(text)?)),
        Reply::Status(text) => field("ok", text),
        Reply::Error(line) => field("err", line),
        Reply::Array(items) => {
            let items = items.into_iter().map(|item| to_lua(lua, item));
            let items: Vec<Value> = items.collect::<mlua::Result<_>>()?;
            Ok(Value::Table(lua.create_sequence_from(items)?))
        }
        Reply::Map(_) => Err(mlua::Error::runtime("scripts speak RESP2, which has no maps")),
    }
}

fn from_lua(value: &Value) -> mlua::Result<Reply> {
    Ok(match value {
        Value::String(text) => Reply::Bulk(text.as_bytes().to_vec()),
        Value::Integer(number) => Reply::Int(*number),
        Value::Number(number) => Reply::Int(truncated(*number)),
        Value::Boolean(true) => Reply::Int(1),
        Value::Table(table) => table_to_reply(table)?,
        _ => Reply::Nil,
    })
}

fn table_to_reply(table: &Table) -> mlua::Result<Reply> {
    if let Some(line) = table.raw_get::<Option<LuaString>>("err")? {
        return Ok(Reply::Error(lossy(&line.as_bytes())));
    }
    if let Some(text) = table.raw_get::<Option<LuaString>>("ok")? {
        return Ok(Reply::Status(lossy(&text.as_bytes())));
    }
    let mut items = Vec::new();
    for index in 1.. {
        match table.raw_get::<Value>(index)? {
            Value::Nil => break,
            value => items.push(from_lua(&value)?),
        }
    }
    Ok(Reply::Array(items))
}

/// Truncates a number like the C cast in a real server, which turns an out-of-range value into
/// `i64::MIN`.
fn truncated(number: f64) -> i64 {
    let fits = number >= i64::MIN as f64 && number < i64::MAX as f64;
    if fits { number as i64 } else { i64::MIN }
}
