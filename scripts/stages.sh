# Sourced by scripts that do their work in named stages, one line each; a log is shown only where a stage fails.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
logs=$root/build/logs
mkdir -p "$logs"

# stage NAME COMMAND...: runs the command with its output in a log; returns its status. 77: it was skipped, and its last line says why.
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

# configure PRESET: writes the build files.
configure() {
  cmake -S "$root" --preset "$1"
}

# build PRESET [TARGET...]: with TACIT_JOBS compilers at once, where it is given.
build() {
  local preset=$1
  shift
  cmake --build "$root/build/$preset" ${TACIT_JOBS:+-j "$TACIT_JOBS"} ${1:+--target "$@"} | show_progress
}

# Copies what ninja says, and tells whoever watches the stage (descriptor 3) of every tenth of the way.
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
