# Runs the steps of `.ci/release` and `.ci/periodic`, and records which of them have passed.
#
# A script sources this file, defines the functions `prepare` and `all_steps`, and calls
# `run_steps "$@"`. `all_steps` consists of calls to `step`, `start` and `finish`.
#
# The records and logs are in target/checks/SCRIPT/COMMIT. A record describes a commit, so the
# records of a checkout with uncommitted changes last only for one run.

export CARGO_INCREMENTAL=0
target=${CARGO_TARGET_DIR:-$PWD/target}

# Prints the current commit, or `uncommitted` if the checkout differs from it.
checked_out() {
  if [ -z "$(git status --porcelain)" ]; then git rev-parse HEAD; else echo uncommitted; fi
}

commit=$(checked_out)
records=$target/checks/${0##*/}/$commit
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

# Usage: step NAME SETUP TITLE COMMAND...
#
# Runs a command or a function, unless it has already passed. SETUP is passed to `scripts/no-skips`.
step() {
  if [ $is_listing = yes ]; then
    echo "$1 $3"
  elif ! is_selected "$1"; then
    return
  elif [ -e "$records/$1.passed" ]; then
    echo "== $1: has already passed on this commit; --again repeats it"
  elif [ $BASHPID = $$ ]; then
    # Use a job, so that the step's processes are terminated if this script is.
    start foreground run_and_record "$@"
    finish foreground
  else
    run_and_record "$@"
  fi
}

run_and_record() {
  local name=$1 setup=$2 began=$SECONDS log=$records/$1.log status
  shift 3
  echo "== $name: started (${SECONDS}s)"
  # Do not use `||`, which would turn off `set -e` inside the command if it is a function.
  set +e
  (set -e && "$@") </dev/null >"$log" 2>&1
  status=$?
  set -e
  [ $status = 0 ] || echo "the step exited with status $status" >>"$log"
  scripts/no-skips "$setup" cat "$log" >"$log.checked" 2>&1 || status=1
  mv "$log.checked" "$log"
  if [ "$(checked_out)" != "$commit" ]; then
    echo "the checkout changed during this run" >>"$log"
    status=1
  fi

  local result=passed
  [ $status = 0 ] || result=failed
  rm -f "$records/$name.failed"
  echo $((SECONDS - began)) >"$records/$name.$result"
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
  local name title state seconds total=0 status=0
  while read -r name title; do
    state='not run' seconds=''
    if [ -e "$records/$name.passed" ]; then
      state=passed seconds=$(<"$records/$name.passed")
    elif [ -e "$records/$name.failed" ]; then
      state=FAILED seconds=$(<"$records/$name.failed")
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
  if [ "$commit" = uncommitted ]; then
    echo "The checkout has uncommitted changes or untracked files, so no earlier result applies."
    records=$records-$$
  fi
  if [ $only_list = yes ]; then
    summarize || true
    return
  fi

  mkdir -p "$records"
  for word in $names; do
    if [ $again = yes ] && is_selected "$word"; then rm -f "$records/$word.passed"; fi
  done

  trap 'for group in "${running[@]}"; do kill -- "-$group" 2>/dev/null || true; done' EXIT
  prepare
  all_steps
  # This is not a step, because it concerns this run and not the commit.
  local status=0
  scripts/left-behind || status=1
  printf '\n== done (%ss)\n' "$SECONDS"
  summarize || status=1
  return $status
}
