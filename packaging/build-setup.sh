# shellcheck shell=bash disable=SC2034 # The scripts that source this file use its variables.
# The common start of build-deb and build-rpm.
umask 022
export LC_ALL=C

fail() { echo "${0##*/}: $1" >&2; exit 2; }

# Sets binary and output, or leaves them empty.
parse_options() {
  local usage="usage: packaging/${0##*/} [--binary FILE] [--output DIR]"
  binary="" output=""
  while [ $# -gt 0 ]; do
    case "$1" in
      --binary) [[ -f "${2:-}" && -x "$2" ]] || fail "--binary needs an executable file"; binary=$(realpath "$2") ;;
      --output) [ -n "${2:-}" ] || fail "--output needs a directory"; output=$(realpath -m "$2") ;;
      -h | --help) echo "$usage"; exit ;;
      *) fail "unknown argument $1; $usage" ;;
    esac
    shift 2
  done
}

# Arguments: the Debian packages that provide the tools, and then each tool.
require_tools() {
  local tool
  for tool in "${@:2}"; do
    command -v "$tool" >/dev/null || fail "$tool is missing; run: apt-get install $1"
  done
  command -v cargo >/dev/null || fail "cargo is missing; even with --binary, it provides the licenses of the crates"
}

# Enters the clone and builds the binary, unless it was given. Sets target, maintainer, commit, version and SOURCE_DATE_EPOCH.
prepare_build() {
  cd "$(dirname "$0")/.." || exit
  target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
  [ -e .git ] || fail "the package's version comes from git, so build it in a clone"
  if [ -z "$binary" ]; then
    cargo build --profile dist --locked --package sdm --target-dir "$target"
    binary="$target/dist/sdm"
  fi

  export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}"
  maintainer="${DEB_MAINTAINER:-sdm maintainers <$(git log -1 --format=%ae)>}"
  commit=$(git rev-parse HEAD)
  # The commit's time makes each later build an upgrade for apt and dnf.
  version="$("$binary" --version | cut -d' ' -f2)+git$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S).${commit:0:7}"
}
