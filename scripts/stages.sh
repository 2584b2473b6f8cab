# Helpers for scripts that run in named stages. Each stage prints one line, and its log only on failure.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
logs=$root/build/logs
mkdir -p "$logs"

# stage NAME COMMAND...: runs the command with its output in a log and returns its status. Status 77 means skipped, with the
# reason on the last line of the log.
stage() {
  local name=$1 status=0 begin=$SECONDS
  shift
  stage_log="$logs/${name//[^A-Za-z0-9]/-}.log"
  printf '%-30s' "$name"
  "$@" 3>&1 >"$stage_log" 2>&1 </dev/null || status=$?
  if ((status == 0)); then
    printf 'ok %5d s\n' $((SECONDS - begin))
  elif ((status == 77)); then
    tail -n 1 "$stage_log"
  else
    printf 'FAILED (%d) after %d s, last lines of %s:\n' "$status" $((SECONDS - begin)) "$stage_log"
    tail -n 60 "$stage_log"
  fi
  return "$status"
}

# start_background NAME COMMAND...: starts the command at a low priority, so that a download does not delay a build. Only one
# such command may run at a time. It is stopped if the script exits first.
start_background() {
  background_log=$logs/$1-background.log
  set -m  # gives the command a process group of its own
  nice "${@:2}" >"$background_log" 2>&1 </dev/null &
  background_pid=$!
  set +m
  trap 'kill -- "-$background_pid" 2>/dev/null || true' EXIT
}

# Waits for the command of start_background, prints its output and returns its status.
finish_background() {
  local status=0
  wait "$background_pid" || status=$?
  trap - EXIT
  cat "$background_log"
  rm "$background_log"
  return "$status"
}

# configure PRESET: generates the build files.
configure() {
  cmake -S "$root" --preset "$1"
}

# build PRESET [TARGET...]: builds with TACIT_JOBS parallel jobs, if set.
build() {
  local preset=$1
  shift
  cmake --build "$root/build/$preset" ${TACIT_JOBS:+-j "$TACIT_JOBS"} ${1:+--target "$@"} | show_progress
}

# Passes ninja's output through and prints progress to descriptor 3 in steps of 10%.
show_progress() {
  local line part=0 now
  { true >&3; } 2>/dev/null || exec 3>/dev/null
  while IFS= read -r line; do
    printf '%s\n' "$line"
    [[ $line =~ ^\[([0-9]+)/([0-9]+)\] ]] || continue
    now=$((10 * BASH_REMATCH[1] / BASH_REMATCH[2]))
    if ((now > part && now < 10)); then printf '%d0%% ' "$now" >&3; fi
    part=$now
  done
}
