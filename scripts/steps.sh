# Runs the steps of `.ci/deep`, `.ci/release` and `.ci/periodic`, and records which of them have passed.
#
# A script sources this file, defines the functions `prepare` and `all_steps`, and calls
# `run_steps "$@"`. `all_steps` consists of calls to `step`, `start` and `finish`.
#
# The records and logs are in target/checks/SCRIPT. A record's name has a hash of the step's inputs, and
# stays valid while they are unchanged.

export CARGO_INCREMENTAL=0 QUORLOCK_SCALE=full QUORLOCK_LIST_SKIPS=1
target=${CARGO_TARGET_DIR:-$PWD/target}
# The models are too slow without optimization, so their tests have their own step.
without_models=(--skip node_model:: --skip group_model:: --skip eviction_model::)

# Runs a command that needs the programs of the test build.
with_programs() {
  cargo test --workspace --no-run --quiet
  "$@"
}

# Prints the names of the existing files that match the pathspecs, whether or not they are committed.
files() {
  git ls-files --cached --others --exclude-standard -- "$@" | sort -u | while IFS= read -r file; do
    if [ -f "$file" ]; then echo "$file"; fi
  done
}

checksums() { files "$@" | xargs -d '\n' sha1sum; }

# Prints a description of the set of inputs named $1, which changes whenever one of them does.
describe_inputs() {
  local build=(Cargo.toml Cargo.lock .cargo ':!*.md')
  case $1 in
    model) checksums crates/quorlock-model tests/build.rs "${build[@]}" ;;
    library) checksums crates/quorlock{,-testkit}/{src,Cargo.toml} scripts/optimized "${build[@]}" ;;
    code) checksums . ':!*.md' ':!.ci' ':!.github' ':!tests/mutations' ;;
    mutations) describe_inputs code && checksums tests/mutations ;;
    # Tests execute the manual's code blocks.
    listings)
      describe_inputs code
      files '*.md' | xargs -d '\n' sed -sn '/^ *```/,/^ *```/p'
      ;;
    everything) checksums . ;;
    *) echo "no set of inputs is named \`$1\`" >&2 && return 1 ;;
  esac
}

# Takes the arguments of `step`, and prints a hash of the step's inputs, its command and the compiler.
fingerprint() {
  {
    describe_inputs "$2" || exit
    echo "$3" "${@:5}"
    declare -f -- "${@:5}" 2>/dev/null || true
    rustc --version
  } | sha1sum | cut -c 1-16
}

records=$target/checks/${0##*/}
selected=()
is_listing=no
declare -A running=()

is_selected() { [ ${#selected[@]} = 0 ] || [[ " ${selected[*]} " == *" $1 "* ]]; }

# Returns whether all selected steps belong to the function $1.
selects_only() {
  local name names
  [ ${#selected[@]} -gt 0 ] || return 1
  names=$(is_listing=yes "$1" | cut -d ' ' -f 1)
  for name in "${selected[@]}"; do
    grep -qxF -- "$name" <<<"$names" || return 1
  done
}

# Usage: step NAME INPUTS SETUP TITLE COMMAND...
#
# Runs a command or a function, unless it has already passed with the same inputs. INPUTS is a name
# from `describe_inputs`, and SETUP is passed to `scripts/no-skips`.
step() {
  if [ $is_listing = yes ]; then
    echo "$1 $(fingerprint "$@") $4"
  elif ! is_selected "$1"; then
    return
  elif [ -e "$records/$1.$(fingerprint "$@").passed" ]; then
    echo "== $1: has already passed with these inputs; --again repeats it"
  elif [ $BASHPID = $$ ]; then
    # Use a job, so that the step's processes are terminated if this script is.
    start foreground run_and_record "$@"
    finish foreground
  else
    run_and_record "$@"
  fi
}

run_and_record() {
  local name=$1 setup=$3 began=$SECONDS log=$records/$1.log status hash
  hash=$(fingerprint "$@")
  echo "== $name: started (${SECONDS}s)"
  # Do not use `||`, which would turn off `set -e` inside the command if it is a function.
  set +e
  (set -e && "${@:5}") </dev/null >"$log" 2>&1
  status=$?
  set -e
  [ $status = 0 ] || echo "the step exited with status $status" >>"$log"
  scripts/no-skips "$setup" cat "$log" >"$log.checked" 2>&1 || status=1
  mv "$log.checked" "$log"
  if [ "$(fingerprint "$@")" != "$hash" ]; then
    echo "the inputs changed while the step was running" >>"$log"
    status=1
  fi

  local result=passed
  [ $status = 0 ] || result=failed
  rm -f "$records/$name.$hash.failed"
  echo $((SECONDS - began)) >"$records/$name.$hash.$result"
  printf '\n== %s: %s (%ss)\n%s\n' "$name" $result "$SECONDS" "$(grep -av '^test .* ok$' "$log")"
}

# Usage: start JOB COMMAND...
#
# Runs a command that consists of steps in the background, until `finish JOB`.
start() {
  if [ $is_listing = yes ]; then
    "${@:2}"
    return
  fi
  set -m
  "${@:2}" </dev/null &
  running[$1]=$!
  set +m
}

# Waits for a job. If the job stopped early, the summary shows its remaining steps as not run.
finish() {
  if [ $is_listing = yes ]; then return; fi
  wait "${running[$1]}" || true
  unset "running[$1]"
}

# Leaves the CPUs to any step that depends on timing, and uses another target directory, because
# Cargo locks its directory during a build. Call this only in a background job.
yield_to_other_steps() {
  if [ $is_listing = yes ]; then return; fi
  renice -n 19 -p $BASHPID >/dev/null
  export CARGO_TARGET_DIR=$target/background
}

# Prints the state and duration of every step. Fails unless all selected steps have passed.
summarize() {
  local name hash title state seconds total=0 status=0
  while read -r name hash title; do
    state='not run' seconds=''
    if [ -e "$records/$name.$hash.passed" ]; then
      state=passed seconds=$(<"$records/$name.$hash.passed")
    elif [ -e "$records/$name.$hash.failed" ]; then
      state=FAILED seconds=$(<"$records/$name.$hash.failed")
    fi
    if is_selected "$name" && [ "$state" != passed ]; then status=1; fi
    total=$((total + ${seconds:-0}))
    printf '%-20s %-8s %7s  %s\n' "$name" "$state" "${seconds:+$seconds s}" "$title"
  done < <(is_listing=yes all_steps)
  echo "The steps add up to $total s, and some of them overlap. The logs are in $records."
  return $status
}

run_steps() {
  local word names only_list=no again=no
  names=$(is_listing=yes all_steps | cut -d ' ' -f 1)
  for word in "$@"; do
    case $word in
      --list) only_list=yes ;;
      --again) again=yes ;;
      -*) sed -n '2,/^$/s/^# \{0,1\}//p' ".ci/${0##*/}" >&2 && exit 2 ;;
      *) selected+=("$word") ;;
    esac
  done
  for word in "${selected[@]}"; do
    grep -qxF -- "$word" <<<"$names" || { echo "no step is named \`$word\`; see --list" >&2 && exit 2; }
  done
  if [ $only_list = yes ]; then
    summarize || true
    return
  fi

  mkdir -p "$records"
  for word in $names; do
    if [ $again = yes ] && is_selected "$word"; then rm -f "$records/$word".*.passed; fi
  done

  trap 'for group in "${running[@]}"; do kill -- "-$group" 2>/dev/null || true; done' EXIT
  prepare
  all_steps
  # This is not a step, because it concerns this run and not the source.
  local status=0
  scripts/left-behind || status=1
  printf '\n== done (%ss)\n' "$SECONDS"
  summarize || status=1
  return $status
}
