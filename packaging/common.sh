# Variables and functions that packaging/build and packaging/test share.
# shellcheck shell=bash disable=SC2034

# Relative paths in the variables refer to the directory of the caller.
[ -z "${MULTIBEAM:-}" ] || MULTIBEAM=$(realpath --canonicalize-existing "$MULTIBEAM")
[ -z "${PACKAGES:-}" ] || PACKAGES=$(realpath --canonicalize-missing "$PACKAGES")
cd "$(dirname "$0")/.." || exit

target=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")
packages=${PACKAGES:-$PWD/target/packages}
version=$(packaging/version)
machine=$(uname --machine)
image=localhost/multibeam:$version-$machine
work=$(mktemp --directory)
trap 'rm -rf --one-file-system "$work"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1

fail() {
    echo "$0: $1" >&2
    exit 1
}

as_root() {
    if ((EUID == 0)); then "$@"; else sudo "$@"; fi
}

# Installs the given Debian packages, unless they are installed or are a program in the PATH.
require() {
    local package missing=()
    for package; do
        command -v "$package" >/dev/null || dpkg-query --status "$package" 2>/dev/null | grep -q 'ok installed' ||
            missing+=("$package")
    done
    ((${#missing[@]})) || return 0
    command -v apt-get >/dev/null || fail "install these packages first: ${missing[*]}"
    as_root apt-get update
    as_root apt-get install --yes --no-install-recommends "${missing[@]}"
}

create_venv() {
    python3 -c 'import ensurepip' 2>/dev/null || require python3-venv
    python3 -m venv "$1"
}

# Prints "docker" if a Docker engine is running, and otherwise "podman".
container_engine() {
    if docker info >/dev/null 2>&1; then
        echo docker
    else
        require podman runc >&2
        echo podman
    fi
}

# Calls the function PREFIX_KIND for each kind. Without a valid kind, it prints the comment at the top of the script.
run_each() {
    local prefix=$1 kind
    shift
    for kind in "${@:-}"; do
        declare -F "${prefix}_$kind" >/dev/null && continue
        sed -n '2,/^[^#]/s/^# \?//p' "packaging/$prefix" >&2
        exit 2
    done
    for kind; do
        printf '\n=== %s %s\n' "$prefix" "$kind"
        "${prefix}_$kind"
    done
}
